//! `pgcm show-config`

use pgcm_system::streams;

use crate::{
    command::{complain, say},
    config::{
        Config,
        load::{ConfigError, Inputs},
        new_form,
        render::render,
    },
    exit::Exit,
};

/// Prints the defaults. With flags or variables of pgsql-cluster-manager it prints their effect, as that program does.
pub(crate) fn run(inputs: &Inputs) -> Exit {
    if inputs.replace_a_file() { in_effect(inputs) } else { defaults() }
}

/// Prints the settings that the other commands would use.
pub(crate) fn in_effect(inputs: &Inputs) -> Exit {
    match inputs.load() {
        Ok(config) => {
            config.source.warnings().for_each(|it| streams::aside(format_args!("pgcm: {it}")));
            say(new_form::all(&config), Exit::Done)
        }
        Err(ConfigError::Missing { .. }) if inputs.file.is_none() => defaults(),
        Err(error) => complain(&error, Exit::Usage),
    }
}

fn defaults() -> Exit {
    say(render(&Config::default()), Exit::Done)
}
