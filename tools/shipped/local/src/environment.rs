//! Decides which environment variables a node of a local cluster inherits. `QUARRY_SECTION__KEY` overrides a setting,
//! and a meta node rejects the settings of a data node and vice versa, so those are withheld.

use quarry_tools_common::member::Member;
use std::ffi::OsStr;

/// What follows `QUARRY_` in the variables that only one role knows.
const META_ONLY: [&str; 6] =
    ["RAFT__", "EVICTION__", "REPAIR__", "OBJECTS__", "READS__", "MEMBERSHIP__NODE_SILENCE_MS"];
const DATA_ONLY: [&str; 7] =
    ["FABRIC__", "CACHE__", "MEMORY__", "LABELS__", "JOURNAL__", "ORIGIN__", "MEMBERSHIP__HEARTBEAT_MS"];

/// Whether `variable` configures the role that `member` does not have.
pub(super) fn is_for_other_role(member: Member, variable: &OsStr) -> bool {
    let withheld = match member {
        Member::Meta(_) => &DATA_ONLY[..],
        Member::Data(_) => &META_ONLY[..],
    };
    let variable = variable.to_string_lossy().to_ascii_uppercase();
    variable.strip_prefix("QUARRY_").is_some_and(|key| withheld.iter().any(|start| key.starts_with(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_inherits_its_own_settings_and_the_common_ones() {
        let withheld =
            |variable: &str| [Member::Meta(1), Member::Data(101)].map(|it| is_for_other_role(it, variable.as_ref()));
        assert_eq!(withheld("QUARRY_FABRIC__PROVIDER"), [true, false]);
        assert_eq!(withheld("QUARRY_CACHE__SIZE"), [true, false]);
        assert_eq!(withheld("QUARRY_MEMBERSHIP__NODE_SILENCE_MS"), [false, true]);
        assert_eq!(withheld("QUARRY_READS__LEADER_LEASE"), [false, true]);
        assert_eq!([withheld("QUARRY_TLS__MODE"), withheld("QUARRY_LOG")], [[false; 2]; 2]);
    }
}
