//! Decides which variables a member inherits. A daemon rejects the configuration keys of the other role.

use quarry_tools_common::member::Member;
use std::ffi::OsStr;

/// What follows `QUARRY_` in the variables that only one role knows.
const META_ONLY: [&str; 6] =
    ["RAFT__", "EVICTION__", "REPAIR__", "OBJECTS__", "READS__", "MEMBERSHIP__NODE_SILENCE_MS"];
const DATA_ONLY: [&str; 6] = ["FABRIC__", "MEMORY__", "LABELS__", "JOURNAL__", "ORIGIN__", "MEMBERSHIP__HEARTBEAT_MS"];

/// Whether `variable` configures the role that `member` does not have.
pub(super) fn is_foreign(member: Member, variable: &OsStr) -> bool {
    let foreign = match member {
        Member::Meta(_) => &DATA_ONLY[..],
        Member::Data(_) => &META_ONLY[..],
    };
    let variable = variable.to_string_lossy().to_ascii_uppercase();
    variable.strip_prefix("QUARRY_").is_some_and(|key| foreign.iter().any(|start| key.starts_with(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_inherits_its_own_settings_and_the_common_ones() {
        let foreign = |variable: &str| [Member::Meta(1), Member::Data(101)].map(|it| is_foreign(it, variable.as_ref()));
        assert_eq!(foreign("QUARRY_FABRIC__PROVIDER"), [true, false]);
        assert_eq!(foreign("QUARRY_MEMBERSHIP__NODE_SILENCE_MS"), [false, true]);
        assert_eq!(foreign("QUARRY_READS__LEADER_LEASE"), [false, true]);
        assert_eq!([foreign("QUARRY_TLS__MODE"), foreign("QUARRY_LOG")], [[false; 2]; 2]);
    }
}
