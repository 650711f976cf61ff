//! `meta-data`: the agent describes itself.

use crate::meta_data;

/// The XML document for Pacemaker and for people.
pub(crate) fn document() -> String {
    meta_data::xml(pgcm_version::of_this_build!())
}
