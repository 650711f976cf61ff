//! Renders a template with a [`Context`].

use std::{
    io::{self, Write},
    panic::resume_unwind,
    path::Path,
    thread,
};

use minijinja::{
    AutoEscape, Environment, ErrorKind, UndefinedBehavior, Value,
    machinery::{Token, tokenize},
    syntax::SyntaxConfig,
    value::Serde,
};
use pgcm_system::files::LONGEST;

use crate::agent::proxy::{context::Context, ports};

/// A template that cannot be rendered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template {file}{}: {reason}; {remedy}", if *.line > 0 { format!(", line {}", .line) } else { String::new() })]
pub struct TemplateError {
    file: String,
    /// The number of the line with the error; 0 if it is not known.
    line: usize,
    reason: String,
    remedy: &'static str,
}

impl TemplateError {
    /// The error for a template `file` that needs too much memory or time.
    pub(super) fn beyond(file: &Path, reason: String) -> Self {
        Self {
            file: file.display().to_string(),
            line: 0,
            reason,
            remedy: "shorten its loops and texts",
        }
    }
}

/// The steps that a template may take, in addition to one for each of its bytes. A loop that writes a database takes
/// about ten for each. Computing or writing 64 bytes counts as one step too.
const STEPS: u64 = 1_000_000;
/// The most tokens in one expression, and the most `elif` in a template. The engine recurses for each.
const PARTS: usize = 1_000;
/// How many characters of a line an error may quote.
const QUOTED: usize = 300;
/// Stack size of the thread that renders. The engine needs up to 3 KiB for each token, and loops can nest lists.
const STACK_BYTES: usize = 64 << 20;

/// Renders `source`. `file` is its name in errors.
///
/// # Errors
/// For a syntax error and for every unknown name: an unknown name never renders as an empty string. Also for a template
/// that takes too many steps, or that is so complex that the engine would run out of stack.
pub fn render(file: &str, source: &str, context: &Context) -> Result<String, TemplateError> {
    let translated = match context.usual_port {
        Some(usual) => translate(&ports::following(source, usual)),
        None => translate(source),
    };
    if let Some(line) = too_complex(&translated) {
        return Err(TemplateError {
            file: file.to_owned(),
            line,
            reason: format!(
                "an expression has more than {PARTS} parts, or an `if` has that many `elif` branches"
            ),
            remedy: "write a shorter expression or a loop",
        });
    }
    let rendered = on_large_stack(|| evaluate(file, &translated, context));
    let mut text = rendered.map_err(|error| explain(file, &translated, &error))?;
    // The engine drops the end of the last line.
    text.extend(["\r\n", "\n"].into_iter().find(|end| source.ends_with(end)));
    Ok(text)
}

/// Whether the template `source` does more than insert values, for example with loops or filters.
pub(super) fn computes(source: &str) -> bool {
    let translated = translate(source);
    let mut tokens = tokenize(&translated, false, SyntaxConfig::default()).map_while(Result::ok);
    !tokens.all(|(token, _)| {
        matches!(
            token,
            Token::TemplateData(_)
                | Token::VariableStart
                | Token::VariableEnd
                | Token::Ident(_)
                | Token::Dot
        )
    })
}

/// The number of the line at which an expression or the count of `elif` exceeds [`PARTS`], if there is one.
fn too_complex(source: &str) -> Option<usize> {
    let (mut parts, mut branches) = (0, 0);
    // The engine reports what is not a token. It does not read further either.
    for (token, span) in tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok) {
        match token {
            Token::VariableStart | Token::BlockStart => parts = 0,
            Token::Ident("elif") => branches += 1,
            _ => parts += 1,
        }
        if parts.max(branches) > PARTS {
            return Some(source[..span.start_offset as usize].lines().count().max(1));
        }
    }
    None
}

/// Runs `work` in a thread of its own, because the stack of this one may be small.
fn on_large_stack<T: Send>(work: impl Fn() -> T + Sync) -> T {
    thread::scope(|scope| {
        match thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, &work) {
            Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            // The machine has no memory for it. Clients may wait for the file, and most templates need little.
            Err(_) => work(),
        }
    })
}

/// Runs the template engine on `source`, with limits on its steps and its output.
fn evaluate(file: &str, source: &str, context: &Context) -> Result<String, minijinja::Error> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_fuel(Some(STEPS + source.len() as u64));
    let mut text = Limited(Vec::new());
    environment
        .template_from_named_str(file, source)?
        .render_captured_to(Value::from(Serde(context)), &mut text)?;
    Ok(String::from_utf8_lossy(&text.0).into_owned())
}

/// A buffer for a rendered template. It refuses to grow beyond [`LONGEST`], the largest file that pgcm reads.
struct Limited(Vec<u8>);

impl Write for Limited {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if (self.0.len() + bytes.len()) as u64 > LONGEST {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Translates the only supported expression of older Go templates: `{{ .Host }}` to `{{ host }}`.
fn translate(source: &str) -> String {
    let mut text = String::with_capacity(source.len());
    let mut rest = source;
    while let Some((before, after)) = rest.split_once("{{") {
        text.push_str(before);
        text.push_str("{{");
        rest = after;
        // Without this limit, each `{{` could search the whole rest.
        let Some(end) = after.as_bytes().windows(2).take(QUOTED).position(|it| it == b"}}") else {
            continue;
        };
        let (inside, beyond) = (&after[..end], &after[end + 2..]);
        if inside.trim_start_matches('-').trim_end_matches('-').trim() == ".Host" {
            text.push_str(&inside.replace(".Host", " host "));
            text.push_str("}}");
            rest = beyond;
        }
    }
    text.push_str(rest);
    text
}

/// The first [`QUOTED`] characters of `text`.
fn beginning(text: &str) -> &str {
    &text[..text.char_indices().nth(QUOTED).map_or(text.len(), |(end, _)| end)]
}

/// The template expressions at the beginning of a line. The rest may contain a password, and errors are sent to other machines.
fn expressions(line: &str) -> String {
    let mut found = Vec::new();
    let mut rest = beginning(line);
    while let Some(begin) = rest.find("{{").into_iter().chain(rest.find("{%")).min() {
        let close = if rest[begin..].starts_with("{{") { "}}" } else { "%}" };
        let Some(length) = rest[begin..].find(close) else { break };
        let end = begin + length + close.len();
        found.push(&rest[begin..end]);
        rest = &rest[end..];
    }
    found.join(" ")
}

/// Turns an `error` of the engine into one with the line, the expression and a remedy.
fn explain(file: &str, source: &str, error: &minijinja::Error) -> TemplateError {
    // The engine names the end of the file.
    let open_comment =
        error.detail().filter(|detail| detail.contains("end of comment")).and_then(|_| {
            let closed = source.rfind("#}").unwrap_or(0);
            Some(source[..closed + source[closed..].find("{#")? + 1].lines().count())
        });
    let line = open_comment.or(error.line()).unwrap_or(1);
    let text = source.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    let what = match error.kind() {
        ErrorKind::OutOfFuel => format!("it does not end within {STEPS} steps"),
        ErrorKind::WriteFailure => format!("its text is longer than {} MiB", LONGEST >> 20),
        kind => error.detail().map_or_else(|| kind.to_string(), str::to_owned),
    };
    let remedy = match error.kind() {
        ErrorKind::OutOfFuel | ErrorKind::WriteFailure => "shorten its loops and texts",
        ErrorKind::UndefinedError => {
            "known names: host, readers, local_or_primary.address, and after supervise has published its view also \
             primary.name, primary.address, primary.timeline, standbys, system_identifier"
        }
        _ if open_comment.is_some() => {
            "{# begins a comment; for these two characters, write {{ \"{#\" }}"
        }
        ErrorKind::SyntaxError => {
            "templates use Jinja; of Go templates, only {{.Host}} is supported"
        }
        _ => "fix the template",
    };
    TemplateError {
        file: file.to_owned(),
        line,
        reason: match expressions(text) {
            found if found.is_empty() => what,
            found => format!("{what} in `{found}`"),
        },
        remedy,
    }
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;
    use crate::agent::proxy::desired::tests::view;

    fn context() -> Context {
        Context::new("10.0.0.1".parse().expect("an address"), Some(&view("10.0.0.1")))
    }

    #[test]
    fn the_host_renders_in_every_form_of_older_templates() {
        for source in ["{{.Host}}", "{{ .Host }}", "{{  .Host}}", "{{- .Host -}}", "{{ host }}"] {
            assert_eq!(render("t", source, &context()).as_deref(), Ok("10.0.0.1"), "{source}");
        }
    }

    /// In a password file, a colon separates the fields.
    #[test]
    fn the_shipped_password_file_also_works_with_ipv6() {
        let context = Context::new("fd00:20::11".parse().expect("an address"), None);
        let source = include_str!("../../../config/examples/pgpass.template");
        let text = render("t", source, &context).expect("renders");
        assert_eq!(text.lines().next_back(), Some(r"fd00\:20\:\:11:5432:*:barman:PASSWORD"));
    }

    #[test]
    fn everything_else_stays_byte_by_byte() {
        let source = "; {{.Host}} here\n[databases]\n\n* = host={{.Host}}  \n";
        let text = render("t", source, &context()).expect("renders");
        assert_eq!(text, "; 10.0.0.1 here\n[databases]\n\n* = host=10.0.0.1  \n");
    }

    #[test]
    fn the_whole_view_is_there() {
        let source = "{{ primary.name }} {{ primary.timeline }}\
            {% for s in standbys if s.sync_state == 'sync' %} {{ s.name }}={{ s.address }}{% endfor %}";
        assert_eq!(render("t", source, &context()).as_deref(), Ok("pg01 7 pg02=10.0.0.2"));
    }

    #[test]
    fn errors_name_file_line_and_remedy() {
        let cases = [
            ("a\n{{ hosst }}\n", 2, "known names: host"),
            ("a\nb\n{{ primary.nam }}\n", 3, "known names: host"),
            ("{{.Port}}\n", 1, "only {{.Host}} is supported"),
            ("a\n{% if host %}\n", 2, "Jinja"),
            ("{{ host", 1, "Jinja"),
            ("{# a #}\nb{#c\nd\n", 2, "begins a comment"),
        ];
        for (source, line, remedy) in cases {
            let error = render("/etc/t.template", source, &context()).expect_err("refused");
            let text = error.to_string();
            assert!(text.starts_with("template /etc/t.template, line"), "{text}");
            assert!(text.says(remedy), "{text}");
            assert_eq!(error.line, line, "{text}");
        }
    }

    #[test]
    fn a_template_that_would_not_end_or_fill_the_memory_is_refused() {
        let endless =
            "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}";
        let computed = "{% for a in range(99999) %}{{ 'x' * 9999 }}{% endfor %}";
        let long = format!("{{% for a in range(99999) %}}{}{{% endfor %}}", "x".repeat(999_999));
        let steps = "within 1000000 steps";
        for (source, words) in [(endless, steps), (computed, steps), (&long, "longer than 64 MiB")]
        {
            let error = render("t", source, &context()).expect_err(words).to_string();
            assert!(error.says(words) && error.says("shorten its loops"), "{error}");
        }
        let many = "{% for a in range(90000) %}t{{ a }} = host={{ host }}\n{% endfor %}";
        assert_eq!(render("t", many, &context()).expect("renders").lines().count(), 90_000);
        let many = "a = host={{ host }}\n".repeat(100_000);
        assert_eq!(render("t", &many, &context()).expect("renders").lines().count(), 100_000);
    }

    /// The engine would end the whole process.
    #[test]
    fn an_expression_that_needs_too_much_stack_is_refused() {
        let context = context();
        for (begin, part, end) in [
            ("{{ 1", " + 1", " }}"),
            ("{{ '}}'", " ~ '}}'", " }}"),
            ("{{ host", "|trim", " }}"),
            ("{{ ", "not ", "host }}"),
            ("{{ ", "-", "1 }}"),
            ("{% if host %}", "{% elif host %}", "{% endif %}"),
        ] {
            let source = |count| format!("\n{begin}{}{end}", part.repeat(count));
            let error = render("t", &source(100_000), &context).expect_err(part);
            assert!(error.line == 2 && error.reason.contains("more than 1000 parts"), "{error}");
            // The longest that is accepted works, even on a small stack.
            let longest = (1..=PARTS).rev().find(|&count| too_complex(&source(count)).is_none());
            let longest = source(longest.expect("a short one is fine"));
            let small = thread::Builder::new().stack_size(256 << 10);
            thread::scope(|scope| {
                let rendering = small.spawn_scoped(scope, || render("t", &longest, &context));
                rendering.expect("a thread").join().expect("no panic").expect(part);
            });
        }
    }

    #[test]
    fn errors_do_not_quote_what_may_be_a_password() {
        for line in ["a = {{ hosst }} password=s3cret", "a = {{ host password=s3cret"] {
            let error = render("t", line, &context()).expect_err("refused").to_string();
            assert!(!error.contains("s3cret"), "{error}");
            assert_eq!(error.contains("in `{{ hosst }}`"), line.contains("hosst"), "{error}");
        }
    }

    #[test]
    fn without_a_view_its_names_are_refused_and_the_host_still_renders() {
        let context = Context::new("10.0.0.1".parse().expect("an address"), None);
        assert!(render("t", "{{ primary.name }}", &context).is_err());
        assert!(render("t", "{{ standbys | join(',', attribute='address') }}", &context).is_err());
        assert_eq!(render("t", "{{ host }}", &context).as_deref(), Ok("10.0.0.1"));
    }

    #[test]
    fn an_error_quotes_only_the_beginning_of_a_long_line() {
        let error =
            render("t", &"{% if host %}".repeat(100_000), &context()).expect_err("not closed");
        assert!(error.to_string().len() < 2 * QUOTED, "{}", error.to_string().len());
    }
}
