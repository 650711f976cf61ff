//! Shell commands that cut a machine off, and connect it again.

/// Cuts a machine off from all others.
pub(crate) const CUT_OFF: &str =
    "iptables -w 10 -A INPUT ! -i lo -j DROP && iptables -w 10 -A OUTPUT ! -o lo -j DROP";
/// Undoes what iptables did.
pub(crate) const CONNECT: &str = "iptables -w 10 -F";
