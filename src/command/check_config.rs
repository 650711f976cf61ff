//! `pgcm check-config`

use std::error::Error;

use pgcm_system::{error::chain, log::discard, printable::one_line, streams};

use crate::{
    checks::{certificate, health::Verdict},
    command::{complain, parts, say},
    config::{
        Config,
        load::Inputs,
        new_form,
        source::{Form, Note},
    },
    exit::Exit,
    pgbouncer::files::real,
    proxy::{
        command::templates,
        context::Context,
        rehearsal::{Judgement, Rehearsal},
        render::{RenderError, Template},
    },
    shutdown::signalled,
};

/// The result of the check, in sentences.
#[derive(Debug, Default)]
pub(crate) struct Examined {
    /// What keeps a daemon from working here.
    pub(crate) errors: Vec<String>,
    /// What will keep it from working soon, and settings that do not do what they say.
    pub(crate) warnings: Vec<String>,
    /// Templates that do not exist. This is not an error: a machine without `pgcm proxy` needs none.
    missing: Vec<String>,
    /// Why PgBouncer did not test its templates.
    untested: Option<String>,
}

pub(crate) async fn run(inputs: &Inputs) -> Exit {
    let config = match inputs.load() {
        Ok(config) => config,
        Err(error) => return complain(&error, Exit::Usage),
    };
    let Some(found) = examine(&config).await else { return Exit::PutBack };
    let Examined { errors, warnings, missing, untested } = found;
    let hints = config.source.notes.iter().filter_map(|note| match note {
        Note::Hint(words) => Some(words),
        Note::Warning(_) => None,
    });
    for words in hints.chain(&missing).chain(&warnings).chain(&errors) {
        streams::aside(format_args!("pgcm: {words}"));
    }
    let untested = untested.map(|why| format!("; PgBouncer did not test its templates: {why}"));
    let valid =
        format!("{} is valid{}", config.source.path.display(), untested.unwrap_or_default());
    let (verdict, exit) = match errors.is_empty() {
        true => (Some(valid), Exit::Done),
        false => (None, Exit::Usage),
    };
    if config.source.form == Form::Own {
        return verdict.map_or(exit, |verdict| say(format_args!("{verdict}\n"), exit));
    }
    // All of stdout is a configuration file.
    let verdict = verdict.map(|it| format!("# {}\n", one_line(&it))).unwrap_or_default();
    let title =
        "# The same settings in the new form. It replaces the old file, flags and variables.";
    say(format_args!("{verdict}{title}\n{}", new_form::changed(&config)), exit)
}

/// Finds everything that keeps a daemon from working here, not only the first problem. `None` after a signal.
pub(crate) async fn examine(config: &Config) -> Option<Examined> {
    let warnings = config.source.warnings().cloned().collect();
    let mut found = Examined { warnings, ..Examined::default() };
    let mut refuse = |error: &dyn Error| found.errors.push(chain(error).to_string());
    if let Err(error) = parts::etcd(config) {
        refuse(&error);
    }
    if let Some(Err(error)) = config.console_password().map(|password| password.read()) {
        refuse(&error);
    }
    if let Err(error) = parts::identity(config).await {
        refuse(&error);
    }
    if let Ok(name) = parts::node_name(config) {
        let certificates = parts::certificates(config, &name, discard());
        let certificate = certificate::health(&certificates);
        if let Some(error) = certificates.trouble() {
            refuse(&error);
        } else if certificate.verdict != Verdict::Healthy {
            found.warnings.push(format!("{} (`api.certificate-file`)", certificate.message));
        }
    }
    let mut rehearsal = Rehearsal::default();
    let errors = tokio::select! {
        // A signal must be handled before the first copy is made.
        biased;
        _ = signalled() => {
            rehearsal.stop().await;
            return None;
        }
        errors = test(config, &mut rehearsal, &mut found.missing) => errors,
    };
    found.errors.extend(errors.iter().map(|error| chain(error).to_string()));
    found.untested = rehearsal.trouble().map(|error| chain(error).to_string());
    Some(found)
}

/// Tests the templates with an example cluster, and whether their targets can be written.
async fn test(
    config: &Config,
    rehearsal: &mut Rehearsal,
    missing: &mut Vec<String>,
) -> Vec<RenderError> {
    let all = templates(config);
    let pgbouncers = all.iter().take(config.pgbouncer.admin_sockets.len().min(1));
    // If nobody can know, reading it says why.
    let exists = |template: &Template| template.source.try_exists().unwrap_or(true);
    let pgbouncers = pgbouncers.filter(|template| exists(template));
    let started_with = pgbouncers.map(|template| real(&template.target)).collect();
    let (templates, absent): (Vec<Template>, Vec<Template>) = all.into_iter().partition(exists);
    missing.extend(absent.iter().map(|template| {
        format!(
            "{} does not exist (`proxy.templates`): create it before you start `pgcm proxy` here",
            template.source.display()
        )
    }));
    let unwritable = templates.iter().filter_map(|template| template.check_target().err());
    let unwritable: Vec<_> = unwritable.collect();
    loop {
        let judgement = rehearsal.judge(&templates, &started_with, &Context::examples());
        if let Some(Judgement { refused, additional, .. }) = judgement {
            return unwritable.into_iter().chain(refused).chain(additional).collect();
        }
        rehearsal.progress().await;
    }
}
