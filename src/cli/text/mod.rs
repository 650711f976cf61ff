//! Text for people: first the result, then what to do, then the details.

pub mod doctor;
pub mod failover;
pub mod history;
pub mod page;
pub mod restart;
mod routes;
pub mod screen;
pub mod status;
pub mod upgrade;
pub mod words;
