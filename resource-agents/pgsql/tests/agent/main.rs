//! Runs the resource agent's actions against real Postgres instances, without a cluster.
//!
//! Pacemaker's tools work on a CIB in a file. The tests run as root, as the agent does.

mod action;
mod address;
mod asynchronous;
mod busy;
mod by_hand;
mod cascade;
mod cib;
mod claims;
mod cluster;
mod configuration;
mod conformance;
mod cost;
mod crash;
mod duplicate;
mod examples;
mod full_disk;
mod gate;
mod hanging;
mod insufficient;
mod kept_wal;
mod layout;
mod logical_slots;
mod login_trigger;
mod logins;
mod matrix;
mod obstacles;
mod power;
mod process;
mod quorum;
mod rejoin;
mod second_copy;
mod security;
mod sessions;
mod slots;
mod slow;
mod states;
mod switchover;
mod sync;
mod tail;
mod teardown;
mod template;
mod timelines;
mod tls;
mod unfinished;
mod unstartable;
mod validation;
mod window;

use states::{attributes, follows};

const PROBE: &[(&str, &str)] = &[("OCF_RESKEY_CRM_meta_interval", "0")];
