//! `pgcm render-template`, see [`crate::agent::proxy::limits`].

use std::io::{read_to_string, stdin};

use crate::{
    agent::proxy::{context::Context, template::render},
    exit::Exit,
};

pub(crate) fn run() -> Exit {
    let Ok(text) = read_to_string(stdin()) else { return Exit::Usage };
    let is_good = Context::examples().iter().all(|context| render("-", &text, context).is_ok());
    if is_good { Exit::Done } else { Exit::Usage }
}
