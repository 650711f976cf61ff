//! `pgcm explain`

use crate::{
    cli::{
        CommandResult, aside, show,
        text::page::{Page, Terminal, Tone},
    },
    exit::Exit,
};

/// The reference has a section for each check.
const REFERENCE: &str = include_str!("../../docs/reference/checks.md");
/// Longer lines are hard to read.
const MOST_COLUMNS: usize = 100;

pub(super) fn run(check: &str) -> CommandResult {
    let Some(section) = section(REFERENCE, check) else {
        aside(format_args!("there is no page for the check {check}"));
        return Err(Exit::Usage);
    };
    Ok(show(|terminal| page(check, section, terminal), Exit::Done))
}

/// The text below the `heading`, up to the next one.
fn section<'a>(reference: &'a str, heading: &str) -> Option<&'a str> {
    reference.split("\n## ").find_map(|it| it.strip_prefix(heading)?.strip_prefix('\n'))
}

/// Lays out Markdown with paragraphs, lists, links and blocks of code.
fn page(title: &str, markdown: &str, terminal: Terminal) -> Page {
    let mut page = Page::new(Terminal { columns: terminal.columns.min(MOST_COLUMNS), ..terminal });
    page.sentence(Tone::Strong, title, "");
    for (place, part) in markdown.split("```").enumerate() {
        if place % 2 == 1 {
            page.line("");
            // The first line can name a language.
            part.trim_end().lines().skip(1).for_each(|line| page.line(&format!("    {line}")));
            continue;
        }
        for block in part.split("\n\n").map(str::trim).filter(|it| !it.is_empty()) {
            page.line("");
            for item in format!("\n{block}").replace("\n- ", "\0- ").split('\0') {
                paragraph(
                    &mut page,
                    &without_links(&item.split_whitespace().collect::<Vec<_>>().join(" ")),
                );
            }
        }
    }
    page
}

fn paragraph(page: &mut Page, text: &str) {
    let labelled = text.strip_prefix("**").and_then(|it| it.split_once("**"));
    match labelled {
        Some((label, rest)) => page.indented(Tone::Strong, label, rest, 0),
        None if text.is_empty() => {}
        None => page.indented(Tone::Plain, "", text, if text.starts_with("- ") { 2 } else { 0 }),
    }
}

/// Writes the target of each link after its words, as a path in the manual or as a command.
fn without_links(text: &str) -> String {
    let (mut plain, mut rest) = (String::new(), text);
    while let Some((before, link)) = rest.split_once("](")
        && let Some((before, words)) = before.rsplit_once('[')
        && let Some((target, after)) = link.split_once(')')
    {
        let target = match target {
            _ if target.contains("://") => target.to_owned(),
            _ if target.starts_with('#') => target.replace('#', "pgcm explain "),
            _ if target.starts_with("../../") => target.replacen("../../", "", 1),
            _ if target.starts_with("../") => target.replacen("../", "docs/", 1),
            _ => format!("docs/reference/{target}"),
        };
        plain += &format!("{before}{words} ({target})");
        rest = after;
    }
    plain + rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Check;

    #[test]
    fn a_section_is_laid_out_for_the_terminal() {
        let reference = "# Checks\n\n## lagging\n\nNo.\n\n## lag\n\n**Cause.** One\n[two](../limits.md#failures), \
            [three](#target).\n\n**Remedy.**\n- Do this, and then\n  that, very soon.\n- Or:\n\n```sql\nSELECT  1;\n```\n\n## lock\n";
        let section = section(reference, "lag").expect("a section");
        assert_eq!(
            page("lag", section, Terminal { columns: 30, has_colour: false }).text,
            "\
lag

Cause. One two
(docs/limits.md#failures),
three (pgcm explain target).

Remedy.
- Do this, and then that, very
  soon.
- Or:

    SELECT  1;
"
        );
    }

    #[test]
    fn each_check_has_a_cause_and_a_remedy() {
        for name in Check::names() {
            let text = page(name, section(REFERENCE, name).expect(name), Terminal::PIPE).text;
            assert!(text.contains("\nCause.") && text.contains("\nRemedy."), "{text}");
            assert!(!text.contains("**") && !text.contains("]("), "{text}");
        }
    }
}
