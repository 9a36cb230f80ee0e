//! `quarry access-key`: edits the file of a gateway's access keys.

use super::keys::lock_folder_of;
use crate::cli::AccessKeyCommand;
use quarry_gateway::{AccessKey, AccessKeys, Role};
use quarry_keys::identity::random;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::table,
    stdout::line,
};
use serde_json::{Value, json};
use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, chown},
    path::Path,
};

pub(crate) fn run(command: AccessKeyCommand, format: Format) -> Result<(), Failure> {
    let output = match command {
        AccessKeyCommand::Create { keys, name, role, namespaces } => {
            let (id, key) = create(&keys, name, role, namespaces)?;
            match format {
                Format::Text => format!("AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={}", key.secret),
                Format::Json => {
                    let mut report = describe(&id, &key);
                    report["secret_key"] = key.secret.into();
                    report.to_string()
                }
            }
        }
        AccessKeyCommand::List { keys } => list(&read(&keys)?, format),
        AccessKeyCommand::Revoke { keys: path, id } => {
            let _lock = lock_folder_of(&path)?;
            let mut keys = read(&path)?;
            let missing = || Failure::new(Code::NotFound, format!("{} has no access key {id:?}", path.display()));
            let key = keys.keys.remove(&id).ok_or_else(missing)?;
            write(&path, &keys).map_err(|error| Failure::of_file(&path, &error))?;
            match format {
                Format::Text => format!("revoked {id} of {}", key.name),
                Format::Json => describe(&id, &key).to_string(),
            }
        }
    };
    Ok(line(output)?)
}

/// Adds a key and returns it with its ID. No `namespaces` means all.
pub(super) fn create(
    path: &Path,
    name: String,
    role: Role,
    namespaces: Vec<String>,
) -> Result<(String, AccessKey), Failure> {
    let _lock = lock_folder_of(path)?;
    let mut keys = read_or_empty(path)?;
    let id = format!("QK{}", hex::encode_upper(random::<9>().map_err(Failure::error)?));
    let secret = hex::encode(random::<20>().map_err(Failure::error)?);
    let key = AccessKey { name, secret, role, namespaces: Some(namespaces).filter(|names| !names.is_empty()) };
    keys.keys.insert(id.clone(), key.clone());
    write(path, &keys).map_err(|error| Failure::of_file(path, &error))?;
    Ok((id, key))
}

fn list(keys: &AccessKeys, format: Format) -> String {
    if format == Format::Json {
        return json!({ "keys": keys.keys.iter().map(|(id, key)| describe(id, key)).collect::<Vec<_>>() }).to_string();
    }
    let mut rows = table(&["access key", "name", "role", "namespaces"]);
    for (id, key) in &keys.keys {
        let namespaces = key.namespaces.as_ref().map_or_else(|| "(all)".to_owned(), |names| names.join(" "));
        rows.add_row([id.clone(), key.name.clone(), key.role.to_string(), namespaces]);
    }
    rows.to_string()
}

fn describe(id: &str, key: &AccessKey) -> Value {
    json!({ "access_key": id, "name": key.name, "role": key.role, "namespaces": key.namespaces })
}

pub(super) fn read_or_empty(path: &Path) -> Result<AccessKeys, Failure> {
    if fs::exists(path).map_err(|error| Failure::of_file(path, &error))? {
        read(path)
    } else {
        Ok(AccessKeys::default())
    }
}

fn read(path: &Path) -> Result<AccessKeys, Failure> {
    let text = fs::read_to_string(path).map_err(|error| Failure::of_file(path, &error))?;
    text.parse().map_err(|error| Failure::error(format!("{}: {error}", path.display())))
}

/// Keeps the owner and mode of an existing file, so that a gateway under another user can still read it.
fn write(path: &Path, keys: &AccessKeys) -> io::Result<()> {
    let Ok(old) = fs::metadata(path) else { return quarry_crashsafe::create(path, 0o600, keys.to_toml()) };
    let path = fs::canonicalize(path)?;
    let new = path.with_added_extension("new");
    quarry_crashsafe::replace(&new, 0o600, keys.to_toml())?;
    let replaced = chown(&new, Some(old.uid()), Some(old.gid()))
        .and_then(|()| fs::set_permissions(&new, old.permissions()))
        .and_then(|()| quarry_crashsafe::rename(&new, &path));
    replaced.inspect_err(|_| drop(fs::remove_file(&new)))
}
