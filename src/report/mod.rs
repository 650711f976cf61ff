//! What pgcm tells about the cluster: its status, a diagnosis, and its history.

pub mod doctor;
pub mod status;
pub mod upgrade;
