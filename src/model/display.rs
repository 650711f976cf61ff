//! The enums that people see with the same word that JSON has.

use std::fmt;

use serde::Serialize;

use crate::model::{AgentKind, EventKind, Verdict, change, invitation, rollout, upgrade};

macro_rules! display_as_serialized {
    ($($name:ty),+) => {
        $(impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(f)
            }
        })+
    };
}

display_as_serialized!(AgentKind, EventKind, Verdict);
display_as_serialized!(change::Kind, invitation::Role, upgrade::Side, upgrade::State);
display_as_serialized!(rollout::Limit);
