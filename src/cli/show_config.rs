//! `pgcm show-config`

use crate::{
    cli::{aside, complain, say},
    config::{
        Config,
        load::{ConfigError, Inputs},
        new_form,
        render::render,
        source::Source,
    },
    exit::Exit,
    wiring,
};

/// Prints the defaults. With a file, or with flags or variables of pgsql-cluster-manager, it prints their effect.
pub(crate) fn run(inputs: &Inputs) -> Exit {
    // The shell may have just emptied the file that the output goes to.
    let has_settings = || {
        wiring::load(inputs)
            .is_ok_and(|it| Config { source: Source::default(), ..it } != Config::default())
    };
    if inputs.replace_a_file() || (inputs.file.is_some() && has_settings()) {
        in_effect(inputs)
    } else {
        defaults()
    }
}

/// Prints the settings that the other commands would use.
pub(crate) fn in_effect(inputs: &Inputs) -> Exit {
    match wiring::load(inputs) {
        Ok(config) => {
            config.source.warnings().for_each(aside);
            say(new_form::all(&config), Exit::Done)
        }
        Err(ConfigError::Missing { .. }) if inputs.file.is_none() => defaults(),
        Err(error) => complain(&error, Exit::Usage),
    }
}

fn defaults() -> Exit {
    say(render(&Config::default()), Exit::Done)
}
