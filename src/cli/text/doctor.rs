//! The diagnosis of `pgcm doctor`.

use crate::{
    cli::text::page::{Page, Terminal, Tone},
    model::Severity,
    report::doctor::{Cause, Diagnosis},
};

pub fn page(diagnosis: &Diagnosis, terminal: Terminal) -> Page {
    let mut page = Page::new(terminal);
    if diagnosis.findings.is_empty() {
        page.sentence(Tone::Good, "nothing found", "");
    }
    for Cause { finding, by } in &diagnosis.findings {
        let (tone, cost) = match finding.severity {
            Severity::Refuse => (Tone::Bad, "prevents failovers: "),
            Severity::Warn => (Tone::Doubtful, "warning: "),
        };
        page.finding(tone, cost, &unnamed(by, &finding.message), finding);
    }
    for Cause { finding, by } in &diagnosis.suggestions {
        page.finding(Tone::Helpful, "suggestion: ", &unnamed(by, &finding.message), finding);
    }
    if let Some(words) = &diagnosis.not_checked {
        page.sentence(Tone::Doubtful, "not checked: ", words);
    }
    page.more_about(diagnosis.findings.first().map(|it| &it.finding));
    page
}

/// The agents `by`, unless the `message` gives each of them its own part.
fn unnamed(by: &[String], message: &str) -> String {
    let is_named = |agent: &String| message.contains(&format!("{agent}: "));
    if by.iter().all(is_named) { String::new() } else { by.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_agent_is_named_once() {
        let by = ["pg01/proxy", "pg02/proxy"].map(str::to_owned);
        assert_eq!(unnamed(&by, "it is slow"), "pg01/proxy, pg02/proxy");
        assert_eq!(unnamed(&by, "pg01/proxy: it is slow; pg02/proxy: it is full"), "");
    }
}
