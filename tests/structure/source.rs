//! Production code as text.

use std::{fs, path::Path};

/// A file without its comments and its tests.
#[derive(Clone)]
pub(crate) struct File {
    /// Below the directory that was searched.
    pub path: String,
    pub code: String,
}

/// All Rust files below `dir`, apart from those that have only tests.
pub(crate) fn below(dir: &str) -> Vec<File> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
    let (mut open, mut files) = (vec![root.clone()], Vec::new());
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(dir).expect("readable") {
            let full = entry.expect("an entry").path();
            let path = full.strip_prefix(&root).expect("below").display().to_string();
            if full.is_dir() && !full.ends_with("tests") {
                open.push(full);
            } else if path.ends_with(".rs") && !path.ends_with("tests.rs") {
                let text = fs::read_to_string(full).expect("readable");
                let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
                let code: Vec<_> = lines.filter(|line| !line.trim().starts_with("//")).collect();
                files.push(File { path, code: code.join("\n") });
            }
        }
    }
    assert!(files.len() > 10, "{dir} has {} files", files.len());
    files
}

/// The lines of `files` that `matches` accepts, each after its path.
pub(crate) fn lines(files: &[File], matches: impl Fn(&str) -> bool) -> Vec<String> {
    let all = files.iter().flat_map(|file| file.code.lines().map(|line| (&file.path, line.trim())));
    all.filter(|(_, line)| matches(line)).map(|(path, line)| format!("{path}: {line}")).collect()
}
