//! Tables and sentences as text for a terminal.

/// Formats rows with aligned columns, two spaces apart.
pub fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(String::len).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in rows {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}")).collect();
        out.push_str(cells.join("  ").trim_end());
        out.push('\n');
    }
    out
}

/// Breaks `line` at spaces into lines of at most `columns`, if its words are not longer. All but the first begin with
/// `indent` spaces. Each ends with a line break.
pub fn wrapped(line: &str, indent: usize, columns: usize) -> String {
    let (mut out, mut width) = (String::new(), 0);
    for (place, word) in line.split(' ').enumerate() {
        let length = word.chars().count();
        if place > 0 && width + 1 + length > columns {
            out.push('\n');
            out.push_str(&" ".repeat(indent));
            width = indent;
        } else if place > 0 {
            out.push(' ');
            width += 1;
        }
        out.push_str(word);
        width += length;
    }
    out.push('\n');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_is_broken_only_between_words() {
        let line = "Last      put_back at step pause: busy";
        assert_eq!(wrapped(line, 2, 21), "Last      put_back at\n  step pause: busy\n");
        assert_eq!(wrapped(line, 2, 20), "Last      put_back\n  at step pause:\n  busy\n");
        assert_eq!(wrapped(line, 2, usize::MAX), format!("{line}\n"));
        assert_eq!(wrapped("see /a/long/path", 2, 5), "see\n  /a/long/path\n");
    }
}
