use super::*;
use figment::Jail;
use std::time::Duration;

const META: &str = r#"
        version = 1
        [node]
        cluster = "../cluster.toml"
        key = "node.key"
        data_dir = "data"
        listen = "127.0.0.1:7001"
        [raft]
        heartbeat_ms = 100
    "#;

const DATA: &str = "version = 1\n[node]\ncluster = 'c'\nkey = 'k'\ndata_dir = 'd'\nlisten = '127.0.0.1:1'\n\
    [memory]\nregion_bytes = [1073741824]\n";

fn in_jail(run: impl FnOnce(&mut Jail) -> Result<(), Box<dyn std::error::Error>>) {
    Jail::expect_with(run);
}

#[test]
fn the_environment_wins_over_the_file_and_flags_win_over_both() {
    in_jail(|jail| {
        jail.create_file("meta.toml", META)?;
        let path = jail.directory().join("meta.toml");
        let read = |flags: &Overrides| load::<MetaFile>(&path, flags).unwrap();
        let none = Overrides::default();
        assert_eq!(read(&none).raft, RaftSection { heartbeat_ms: 100, shards: 8, ..RaftSection::default() });
        jail.set_env("QUARRY_RAFT__HEARTBEAT_MS", "50");
        jail.set_env("QUARRY_NODE__LISTEN", "127.0.0.1:9");
        assert_eq!(read(&none).raft.heartbeat_ms, 50);
        assert_eq!(read(&none).node.listen.port(), 9);
        let mut flags = Overrides::default();
        flags.set("raft.heartbeat_ms=25").unwrap();
        flags.text("node.listen", Some("127.0.0.1:8"));
        assert_eq!(read(&flags).raft.heartbeat_ms, 25);
        assert_eq!(read(&flags).node.listen.port(), 8);
        Ok(())
    });
}

#[test]
fn only_a_file_of_version_1_defaults_to_eight_shards() {
    in_jail(|jail| {
        for (version, setting, shards) in [(1, "", 8), (1, "shards = 1", 1), (2, "", 1), (2, "shards = 8", 8)] {
            jail.create_file("meta.toml", &(META.replace("version = 1", &format!("version = {version}")) + setting))?;
            let file: MetaFile = load(&jail.directory().join("meta.toml"), &Overrides::default()).unwrap();
            assert_eq!(file.raft.shards, shards);
        }
        Ok(())
    });
}

#[test]
fn a_value_out_of_range_names_the_source_that_set_it() {
    in_jail(|jail| {
        jail.create_file("meta.toml", &format!("{META}shards = 300"))?;
        let path = jail.directory().join("meta.toml");
        let error = |flags: &Overrides| load::<MetaFile>(&path, flags).unwrap_err().to_string();
        let mut flags = Overrides::default();
        assert!(error(&flags).ends_with(&format!("found 300 ({})", path.display())), "{}", error(&flags));
        jail.set_env("QUARRY_RAFT__SHARDS", "400");
        assert!(error(&flags).ends_with("found 400 (set in the environment)"), "{}", error(&flags));
        flags.set("raft.shards=500").unwrap();
        assert!(error(&flags).ends_with("found 500 (set by a flag)"), "{}", error(&flags));
        Ok(())
    });
}

#[test]
fn an_unknown_key_is_refused_by_name_wherever_it_comes_from() {
    in_jail(|jail| {
        let typo = META.replace("heartbeat_ms", "hartbeat_ms");
        jail.create_file("typo.toml", &typo)?;
        jail.create_file("meta.toml", META)?;
        let typo = jail.directory().join("typo.toml");
        let path = jail.directory().join("meta.toml");
        let unknown = |error: ConfigError| match error {
            ConfigError::UnknownKey { key, origin, known } => {
                assert!(!known.is_empty());
                (key, origin)
            }
            other => panic!("{other}"),
        };
        let none = Overrides::default();
        let (key, origin) = unknown(load::<MetaFile>(&typo, &none).unwrap_err());
        assert_eq!(key, "raft.hartbeat_ms");
        assert!(origin.contains("typo.toml"), "{origin}");
        let mut flags = Overrides::default();
        flags.set("raft.hartbeat_ms=1").unwrap();
        let (key, origin) = unknown(load::<MetaFile>(&path, &flags).unwrap_err());
        assert_eq!((key.as_str(), origin.as_str()), ("raft.hartbeat_ms", "set by a flag"));
        jail.set_env("QUARRY_RAFT__HARTBEAT_MS", "1");
        let (key, origin) = unknown(load::<MetaFile>(&path, &none).unwrap_err());
        assert_eq!((key.as_str(), origin.as_str()), ("raft.hartbeat_ms", "set in the environment"));
        Ok(())
    });
}

#[test]
fn only_variables_with_a_section_are_configuration() {
    in_jail(|jail| {
        jail.create_file("meta.toml", META)?;
        let path = jail.directory().join("meta.toml");
        jail.set_env("QUARRY_CLUSTER", "cluster.toml");
        assert!(load::<MetaFile>(&path, &Overrides::default()).is_ok());
        jail.set_env("QUARRY_RAFF__SHARDS", "1");
        let error = load::<MetaFile>(&path, &Overrides::default()).unwrap_err();
        assert!(matches!(error, ConfigError::UnknownKey { key, .. } if key == "raff"));
        Ok(())
    });
}

#[test]
fn an_invalid_value_is_reported_with_its_key() {
    in_jail(|jail| {
        jail.create_file("meta.toml", META)?;
        let path = jail.directory().join("meta.toml");
        let invalid = |assignment: &str| {
            let mut flags = Overrides::default();
            flags.set(assignment).unwrap();
            match load::<MetaFile>(&path, &flags).unwrap_err() {
                ConfigError::Value { key, found, .. } => (key, found),
                other => panic!("{other}"),
            }
        };
        assert_eq!(invalid("raft.shards=0"), ("raft.shards".to_owned(), "0".to_owned()));
        assert_eq!(invalid("raft.election_ms_min=200"), ("raft.election_ms_min".to_owned(), "200".to_owned()));
        for (key, found) in [
            ("raft.shards", "100000"),
            ("limits.connections_max", "0"),
            ("limits.calls_per_client_max", "1000000"),
            ("raft.heartbeat_ms", "0"),
            ("raft.heartbeat_ms", "9223372036854775808"),
            ("raft.election_ms_max", "18446744073709551615"),
            ("membership.node_silence_ms", "0"),
            ("membership.node_silence_ms", "100"),
            ("eviction.high_water_permille", "125"),
            ("eviction.low_water_permille", "126"),
            ("eviction.high_water_permille", "201"),
        ] {
            assert_eq!(invalid(&format!("{key}={found}")), (key.to_owned(), found.to_owned()));
        }
        assert_eq!(invalid("version=3"), ("version".to_owned(), "3".to_owned()));
        assert_eq!(invalid("raft.shards=many").0, "raft.shards");
        assert!(matches!(Overrides::default().set("raft"), Err(ConfigError::Flag { .. })));
        assert!(matches!(Overrides::default().set(".x=1"), Err(ConfigError::Flag { .. })));
        Ok(())
    });
}

#[test]
fn a_missing_key_is_named_and_paths_start_at_the_folder_of_the_file() {
    in_jail(|jail| {
        jail.create_file("meta.toml", META)?;
        jail.create_file("short.toml", &META.replace("key = \"node.key\"", ""))?;
        let folder = jail.directory().to_owned();
        let config = load::<MetaFile>(&folder.join("meta.toml"), &Overrides::default()).unwrap();
        assert_eq!(config.node.key, folder.join("node.key"));
        let error = load::<MetaFile>(&folder.join("short.toml"), &Overrides::default()).unwrap_err();
        assert!(matches!(error, ConfigError::Missing { key, .. } if key == "node.key"));
        Ok(())
    });
}

#[test]
fn a_parse_error_names_the_key_and_its_origin() {
    in_jail(|jail| {
        jail.create_file("meta.toml", META)?;
        jail.create_file("typo.toml", &META.replace("127.0.0.1:7001", "7001"))?;
        jail.create_file("broken.toml", "version = ")?;
        let folder = jail.directory().to_owned();
        let mut flags = Overrides::default();
        flags.text("node.listen", Some("localhost"));
        for (file, flags, origin) in
            [("meta.toml", flags, "set by a flag"), ("typo.toml", Overrides::default(), "typo.toml")]
        {
            let error = load::<MetaFile>(&folder.join(file), &flags).unwrap_err();
            let outcome = error.to_string();
            assert!(matches!(error, ConfigError::Unfit { key, .. } if key == "node.listen"), "{outcome}");
            assert!(outcome.contains(origin) && !outcome.contains("config.rs"), "{outcome}");
        }
        let error = load::<MetaFile>(&folder.join("broken.toml"), &Overrides::default()).unwrap_err();
        let outcome = error.to_string();
        assert!(matches!(error, ConfigError::Layout { .. }) && !outcome.contains("config.rs"), "{outcome}");
        Ok(())
    });
}

#[test]
fn journal_and_repair_settings_take_units_from_every_source() {
    in_jail(|jail| {
        jail.create_file("meta.toml", &format!("{META}[repair]\nholder_grace = '5m'\nrate = 0\n"))?;
        let path = jail.directory().join("meta.toml");
        let mut flags = Overrides::default();
        let repair = |flags: &Overrides| {
            let config = quarry_meta::RepairConfig::from(load::<MetaFile>(&path, flags).unwrap().repair);
            (config.holder_grace.as_secs(), config.bytes_per_second, config.cache)
        };
        assert_eq!(repair(&flags), (300, 0, true));
        jail.set_env("QUARRY_REPAIR__RATE", "20MiB/s");
        flags.set("repair.cache=false").unwrap();
        assert_eq!(repair(&flags), (300, 20 << 20, false));

        flags.set("journal.size=2TiB").unwrap();
        flags.set("journal.scrub_rate=4096").unwrap();
        let error = load::<MetaFile>(&path, &flags).unwrap_err().to_string();
        jail.clear_env();
        let journal = data_with(jail, "", &["journal.size=2TiB", "journal.scrub_rate=4096"]).unwrap().journal;
        assert_eq!((journal.size, journal.scrub_rate), (Some(2 << 40), Some(4096)));
        assert!(
            error.starts_with("unknown key journal") && error.ends_with(", repair, objects, reads, encryption"),
            "{error}"
        );
        Ok(())
    });
}

#[test]
fn invalid_journal_and_repair_settings_are_refused_by_key() {
    in_jail(|jail| {
        for (key, values) in [
            ("journal.size", &["0", "64", "-1", "1,5GiB", "64GB", "1GiB/s", "1025TiB", "true", ""][..]),
            ("journal.scrub_rate", &["8", "fast"]),
            ("journal.bytes", &["1GiB"]),
            ("metadata.budget", &["0", "64", "half"]),
            ("repair.rate", &["100", "2TiB/s"]),
            ("repair.holder_grace", &["60", "25h"]),
            ("repair.cache", &["maybe"]),
        ] {
            for value in values {
                assert_refused(jail, key, value);
            }
        }
        Ok(())
    });
}

#[test]
fn lease_reads_are_on_unless_a_setting_turns_them_off() {
    in_jail(|jail| {
        for (text, expected) in [("", true), ("[reads]\nleader_lease = false", false)] {
            let section = meta_with(jail, text, &[]).unwrap().reads;
            assert_eq!(quarry_meta::ReadsConfig::from(section).leader_lease, expected);
        }
        Ok(())
    });
}

#[test]
fn origin_and_objects_settings_are_loaded_and_invalid_ones_are_refused_by_key() {
    in_jail(|jail| {
        let origin = data_with(jail, "[origin]\nfolder = 'saved'\ncache = '2GiB'\nreads = 24\nuploads = 2", &[]);
        let origin = quarry_datanode::OriginConfig::from(origin.unwrap().origin);
        let objects = meta_with(jail, "[objects]\nunuploaded_share = 50\nrequest_ttl = '5s'", &[]);
        let objects = quarry_meta::ObjectsConfig::from(objects.unwrap().objects);
        assert_eq!((origin.folder, origin.cache_bytes), (Some(jail.directory().join("saved")), 2 << 30));
        assert_eq!((origin.reads, origin.uploads), (24, 2));
        assert_eq!((objects.unuploaded_percent, objects.request_ttl.as_secs()), (50, 5));
        for (key, values) in [
            ("origin.folder", &["", "s3://bucket"][..]),
            ("origin.cache", &["64", "1GB"]),
            ("origin.reads", &["0", "513"]),
            ("origin.uploads", &["0", "513"]),
            ("objects.unuploaded_share", &["0", "101", "0.8", "80%"]),
            ("objects.request_ttl", &["60", "4s", "2h"]),
            ("objects.clock_margin", &["25h"]),
        ] {
            for value in values {
                assert_refused(jail, key, value);
            }
        }
        Ok(())
    });
}

#[test]
fn a_setting_of_the_disk_tier_in_another_spelling_is_refused_with_an_example() {
    in_jail(|jail| {
        for (line, key, example) in [
            ("writes_per_day = '1,5'", "cache.writes_per_day", "0.5"),
            ("drain_timeout = \"2h\"", "cache.drain_timeout", "at most 1h"),
            ("stop_timeout = 30", "cache.stop_timeout", "30s"),
        ] {
            let error = data_with(jail, &format!("[cache]\nsize = '1GiB'\n{line}"), &[]).unwrap_err().to_string();
            assert!(error.contains(key) && error.contains(example), "{error}");
        }
        let file = data_with(jail, "[cache]\nwrites_per_day = 3", &["cache.stop_timeout=5s"]).unwrap();
        assert_eq!((file.cache.writes_per_day, file.cache.stop_timeout.map(|it| it.as_secs())), (Some(3.0), Some(5)));
        Ok(())
    });
}

#[test]
fn no_error_quotes_a_master_key() {
    in_jail(|jail| {
        let path = jail.directory().join("meta.toml");
        for key in ["fb".repeat(32), format!("{}+/s=", "+/v7".repeat(10))] {
            for value in [format!("'écho {key}'"), format!("[\n'echo', {key}]"), format!("['echo' '{key}']")] {
                jail.create_file("meta.toml", &format!("{META}[encryption]\nmaster_key_command = {value}"))?;
                let error = load::<MetaFile>(&path, &Overrides::default()).unwrap_err().to_string();
                assert!(error.contains("(a key)") && !error.contains(&key[9..30]), "{error}");
            }
        }
        Ok(())
    });
}

#[test]
fn encryption_takes_one_source_of_master_keys_from_the_file_or_the_environment() {
    in_jail(|jail| {
        jail.create_file("meta.toml", META)?;
        let path = jail.directory().join("meta.toml");
        let read = |flags: &Overrides| load::<MetaFile>(&path, flags).map(|file| file.encryption);
        assert!(read(&Overrides::default()).unwrap().source().is_none());
        for assignment in ["master_key_file=", "master_key_command=[]", "master_key_command=cat key", "key=x"] {
            let mut flags = Overrides::default();
            flags.set(&format!("encryption.{assignment}")).unwrap();
            assert!(read(&flags).unwrap_err().to_string().contains("encryption."), "{assignment}");
        }
        jail.set_env("QUARRY_ENCRYPTION__MASTER_KEY_COMMAND", r#"["bin/fetch", "--key", "a, b"]"#);
        let program = jail.directory().join("bin/fetch").display().to_string();
        assert_eq!(read(&Overrides::default()).unwrap().master_key_command.unwrap(), [&program, "--key", "a, b"]);
        jail.create_file("meta.toml", &format!("{META}[encryption]\nmaster_key_file = 'master.key'"))?;
        assert!(read(&Overrides::default()).unwrap_err().to_string().contains("found both"));
        assert!(is_encrypted(&path).unwrap());
        Ok(())
    });
}

#[test]
fn read_keys_rotate_daily_by_default() {
    in_jail(|jail| {
        let node = META.split("[raft]").next().unwrap_or_default();
        jail.create_file("data.toml", &(node.to_owned() + "[memory]\nregion_bytes = [1048576]\n"))?;
        let path = jail.directory().join("data.toml");
        let every = |value: &str| {
            let mut flags = Overrides::default();
            flags.set(&format!("fabric.rotate_every={value}")).unwrap();
            load::<DataNodeFile>(&path, &flags).map(|file| file.fabric.rotate_every)
        };
        let by_default = load::<DataNodeFile>(&path, &Overrides::default()).unwrap().fabric.rotate_every;
        assert_eq!(by_default, Duration::from_hours(24));
        let hour = every("1h").unwrap();
        assert_eq!(hour, Duration::from_hours(1));
        let section = FabricSection { rotate_every: hour, ..FabricSection::default() };
        let text = toml::to_string(&section).unwrap();
        assert_eq!(toml::from_str::<FabricSection>(&text).unwrap(), section);
        assert!(matches!(every("20ms"), Err(ConfigError::Value { key, .. }) if key == "fabric.rotate_every"));
        assert!(every("often").is_err());
        Ok(())
    });
}

#[test]
fn a_text_setting_takes_any_text_from_the_environment_and_from_flags() {
    in_jail(|jail| {
        let node = META.split("[raft]").next().unwrap_or_default();
        jail.create_file("data.toml", &(node.to_owned() + "[memory]\nregion_bytes = [1048576]\n"))?;
        let path = jail.directory().join("data.toml");
        let zone = |flags: &Overrides| load::<DataNodeFile>(&path, flags).unwrap().labels.zone;
        for (given, expected) in [
            ("12", "12"),
            ("007", "007"),
            ("-0", "-0"),
            ("1e3", "1e3"),
            ("1.50", "1.50"),
            ("true", "true"),
            ("False", "False"),
            ("[x]", "[x]"),
            ("[1, 2", "[1, 2"),
            ("{a=1}", "{a=1}"),
            ("", ""),
            ("a,b = c", "a,b = c"),
            ("Zürich 東", "Zürich 東"),
            ("it's", "it's"),
            ("'a'", "'a'"),
            ("say \"a\"", "say \"a\""),
            ("340282366920938463463374607431768211456", "340282366920938463463374607431768211456"),
            // From an env file with CRLF line endings, and with TOML quoting.
            ("12\r", "12"),
            ("\"12\"", "12"),
            ("\"\\\"12\\\" \"", "\"12\" "),
        ] {
            let mut flags = Overrides::default();
            flags.set(&format!("labels.zone={given}")).unwrap();
            assert_eq!(zone(&flags), expected, "--set {given:?}");
            jail.set_env("QUARRY_LABELS__ZONE", given);
            assert_eq!(zone(&Overrides::default()), expected, "QUARRY_LABELS__ZONE={given:?}");
        }
        // The other string settings, mixed with numeric ones.
        for (name, value) in [
            ("NODE__DATA_DIR", "2025"),
            ("NODE__KEY", "1"),
            ("NODE__CLUSTER", "true"),
            ("NODE__ADVERTISE", "7"),
            ("TLS__CREDENTIALS", "[x]"),
            ("FABRIC__PROVIDER", "0"),
            ("MEMORY__REGION_BYTES", "[2097152]"),
            ("MEMORY__POPULATE", "false"),
            ("FABRIC__LANES_MAX", "3"),
        ] {
            jail.set_env(format!("QUARRY_{name}"), value);
        }
        let file = load::<DataNodeFile>(&path, &Overrides::default()).unwrap();
        let folder = jail.directory();
        assert_eq!(file.node.data_dir, folder.join("2025"));
        assert_eq!((file.node.key, file.node.cluster), (folder.join("1"), folder.join("true")));
        assert_eq!(file.tls.credentials, Some(folder.join("[x]")));
        assert_eq!((file.node.advertise.as_deref(), file.fabric.provider.as_deref()), (Some("7"), Some("0")));
        assert_eq!((file.memory.region_bytes, file.memory.populate), (vec![2 << 20], false));
        assert_eq!(file.fabric.lanes_max, 3);
        Ok(())
    });
}

#[test]
fn a_type_error_quotes_the_original_value() {
    in_jail(|jail| {
        jail.create_file("meta.toml", META)?;
        let path = jail.directory().join("meta.toml");
        for (key, value, expected) in [
            ("raft.shards", "true", "found bool true (set by a flag)"),
            ("raft.balance", "1", "found unsigned int `1` (set by a flag)"),
            ("node.listen", "7001", "found \"7001\" (set by a flag)"),
            ("tls.mode", "false", "(set by a flag)"),
        ] {
            let mut flags = Overrides::default();
            flags.set(&format!("{key}={value}")).unwrap();
            let outcome = load::<MetaFile>(&path, &flags).unwrap_err().to_string();
            assert!(outcome.starts_with(key) && outcome.contains(expected), "{outcome}");
        }
        Ok(())
    });
}

#[test]
fn regions_lanes_and_heartbeats_outside_the_limits_are_refused() {
    in_jail(|jail| {
        let text = META.split("[raft]").next().unwrap_or_default().to_owned() + "[memory]\nregion_bytes = [1]\n";
        jail.create_file("data.toml", &text)?;
        let path = jail.directory().join("data.toml");
        let mut flags = Overrides::default();
        assert!(matches!(load::<DataNodeFile>(&path, &flags), Err(ConfigError::Value { .. })));
        flags.set("memory.region_bytes=[1048576, 2097152]").unwrap();
        let config = load::<DataNodeFile>(&path, &flags).unwrap();
        assert_eq!(config.memory.region_bytes, [1 << 20, 2 << 20]);
        for (size, regions) in [
            ("1048576", vec![1 << 20]),
            ("1.5TiB", vec![16 << 30; 96]),
            ("[24GiB, 1.5GiB]", vec![16 << 30, 8 << 30, 1536 << 20]),
            ("16.51GiB", vec![(15 << 30) + (512 << 20), 1 << 30]),
        ] {
            flags.set(&format!("memory.region_bytes={size}")).unwrap();
            assert_eq!(load::<DataNodeFile>(&path, &flags).unwrap().memory.region_bytes, regions, "{size}");
        }
        for invalid in [
            "memory.region_bytes=[]",
            "memory.region_bytes=[1048577]",
            "memory.region_bytes=[1074790400]",
            "fabric.lanes_max=0",
            "limits.bytes_max=0",
            "fabric.lanes_max=100000",
            "fabric.ports=7600",
            "fabric.ports=7999-7600",
            "fabric.ports=7600-7858",
            "membership.heartbeat_ms=0",
            "membership.heartbeat_ms=60001",
            "fabric.bind=\"0.0.0.0\"",
            "fabric.bind=\"::\"",
        ] {
            let mut flags = flags.clone();
            flags.set(invalid).unwrap();
            let outcome = load::<DataNodeFile>(&path, &flags);
            let key = invalid.split('=').next().unwrap();
            assert!(matches!(&outcome, Err(ConfigError::Value { key: it, .. }) if it == key), "{invalid}: {outcome:?}");
        }
        flags.set("fabric.ports=7600-7859").unwrap();
        flags.set("node.listen=\"0.0.0.0:7500\"").unwrap();
        let outcome = load::<DataNodeFile>(&path, &flags);
        assert!(matches!(&outcome, Err(ConfigError::Value { key, .. }) if key == "node.advertise"), "{outcome:?}");
        flags.set("node.advertise=\"data-101.example:7500\"").unwrap();
        load::<DataNodeFile>(&path, &flags).unwrap();
        Ok(())
    });
}

fn load_with<T: ConfigFile>(jail: &Jail, text: &str, assignments: &[&str]) -> Result<T, ConfigError> {
    jail.create_file("any.toml", text).unwrap();
    let mut flags = Overrides::default();
    assignments.iter().try_for_each(|assignment| flags.set(assignment))?;
    load(&jail.directory().join("any.toml"), &flags)
}

fn meta_with(jail: &Jail, sections: &str, assignments: &[&str]) -> Result<MetaFile, ConfigError> {
    load_with(jail, &format!("{META}{sections}"), assignments)
}

fn data_with(jail: &Jail, sections: &str, assignments: &[&str]) -> Result<DataNodeFile, ConfigError> {
    load_with(jail, &format!("{DATA}{sections}"), assignments)
}

fn assert_refused(jail: &Jail, key: &str, value: &str) {
    let assignment = format!("{key}={value}");
    let error = if key.starts_with("journal.") || key.starts_with("origin.") {
        data_with(jail, "", &[&assignment]).err()
    } else {
        meta_with(jail, "", &[&assignment]).err()
    };
    assert!(error.as_ref().is_some_and(|it| it.to_string().contains(key)), "{assignment}: {error:?}");
}
