//! Values only: what pgcm stores, sends and judges. Nothing here does IO.

pub mod agent_status;
pub mod attempt;
pub mod change;
pub mod check;
pub mod clocks;
pub mod cluster;
pub mod event;
pub mod expected;
pub mod failed_action;
pub mod finding;
pub mod format;
pub mod health;
pub mod inventory;
pub mod login;
pub mod observation;
pub mod registration;
