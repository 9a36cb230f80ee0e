//! Decides which environment variables a node of a local cluster inherits. `QUARRY_SECTION__KEY` overrides a setting,
//! and a meta node rejects the settings of a data node and vice versa, so those are withheld.

use quarry_tools_common::member::Member;
use std::ffi::OsStr;

/// What follows `QUARRY_` in the variables that only one role knows.
const META_ONLY: [&str; 7] =
    ["RAFT__", "EVICTION__", "METADATA__", "REPAIR__", "OBJECTS__", "READS__", "MEMBERSHIP__NODE_SILENCE_MS"];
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
    use quarry_daemon::config::{DataMembershipSection, DataNodeFile, MetaFile, MetaMembershipSection};
    use serde::de::DeserializeOwned;
    use std::collections::BTreeSet;

    /// The keys of a table in upper case. Serde lists them when it refuses an unknown one.
    fn keys<Table: DeserializeOwned>() -> Vec<String> {
        let error = toml::from_str::<Table>("unknown = 0").err().unwrap();
        let (_, known) = error.message().split_once("expected").unwrap();
        known.split('`').skip(1).step_by(2).map(str::to_ascii_uppercase).collect()
    }

    /// How the variables of one role begin. Only the section `membership` has different keys in the two roles.
    fn starts<File: DeserializeOwned, Membership: DeserializeOwned>() -> BTreeSet<String> {
        let sections = keys::<File>().into_iter().map(|section| format!("{section}__"));
        sections.chain(keys::<Membership>().into_iter().map(|key| format!("MEMBERSHIP__{key}"))).collect()
    }

    #[test]
    fn every_setting_that_only_one_role_knows_is_withheld_from_the_other() {
        let meta = starts::<MetaFile, MetaMembershipSection>();
        let data = starts::<DataNodeFile, DataMembershipSection>();
        assert_eq!(&meta - &data, BTreeSet::from(META_ONLY.map(String::from)));
        assert_eq!(&data - &meta, BTreeSet::from(DATA_ONLY.map(String::from)));
    }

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
