//! Process identities, as encoded in TLS certificates.
//!
//! A certificate carries exactly one name of this form among its subject alternative names:
//!
//! ```text
//! quarry://<cluster: 32 hex digits>/<role>[+<role>..]/<name>[/<namespace>[:reader][+<namespace>[:reader]..]]
//! ```
//! A node has one role, and its name is its id. A client has one or more roles, and a name of 1 to 64 ASCII letters,
//! digits, `-`, `_` and `.`. A *limited* client may use only the listed namespaces, and only read those with
//! `:reader`.

use quarry_wire::{
    certificate::Role,
    ids::{ClusterUuid, NodeId, WriterId},
    limits::NAMESPACE_NAME_BYTES_MAX,
};
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

const SCHEME: &str = "quarry://";
/// Longest name of a client.
pub const NAME_BYTES_MAX: usize = 64;
/// Most namespaces of a limited client. Refusals repeat the identity, and must fit in gRPC's headers.
pub const NAMESPACES_MAX: usize = 32;
/// Domain separator for the hash that derives the owner part of a writer id.
const OWNER_DOMAIN: &[u8] = b"quarry-writer-v1\0";
const NAME_RULE: &str = "1 to 64 ASCII letters, digits, '-', '_' and '.'";
const ROLES: [Role; 5] = [Role::Meta, Role::DataNode, Role::Writer, Role::Reader, Role::Admin];

/// The cluster, roles and name of a process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    cluster: ClusterUuid,
    roles: BTreeSet<Role>,
    name: String,
    /// Empty if the identity may use all namespaces.
    namespaces: BTreeMap<String, Rights>,
}

/// What a limited client may do in one of its namespaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rights {
    /// All that its roles allow.
    OfRoles,
    /// Only read, although it is a writer.
    ReadOnly,
}

/// An invalid identity.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{field} must be {expected}, found {found:?}")]
pub struct IdentityError {
    /// The invalid part.
    pub field: &'static str,
    /// A description of the valid values.
    pub expected: &'static str,
    /// The actual value.
    pub found: String,
}

impl Identity {
    /// Creates a node identity.
    ///
    /// # Errors
    /// [`IdentityError`] if `role` is a client role or the id is 0.
    pub fn node(cluster: ClusterUuid, role: Role, node: NodeId) -> Result<Self, IdentityError> {
        if !is_node(role) {
            let found = role.to_string();
            return Err(IdentityError { field: "the role of a node", expected: "meta or datanode", found });
        }
        Self::validated(cluster, BTreeSet::from([role]), node.0.to_string())
    }

    /// Creates a client identity.
    ///
    /// # Errors
    /// [`IdentityError`] if `roles` is empty or includes a node role, or if the name is invalid.
    pub fn client(cluster: ClusterUuid, roles: &[Role], name: &str) -> Result<Self, IdentityError> {
        if let Some(role) = roles.iter().find(|role| is_node(**role)) {
            return Err(IdentityError {
                field: "the role of a client",
                expected: "writer, reader or admin",
                found: role.to_string(),
            });
        }
        Self::validated(cluster, roles.iter().copied().collect(), name.to_owned())
    }

    /// Limits a client to the namespaces with these names, whenever they are created. An empty list means all.
    /// A writer may only read a namespace that is given as `NAME:reader`.
    ///
    /// # Errors
    /// [`IdentityError`] if a name is invalid or has two roles, there are too many, or this is a node or an
    /// administrator.
    pub fn limited_to(self, entries: &[impl AsRef<str>]) -> Result<Self, IdentityError> {
        let invalid = |field, expected, found| Err(IdentityError { field, expected, found });
        if !entries.is_empty() && self.roles.iter().any(|role| !matches!(role, Role::Writer | Role::Reader)) {
            return invalid("the roles of a client that is limited to namespaces", "writer or reader", self.roles());
        }
        let mut namespaces = BTreeMap::new();
        for entry in entries {
            let (name, rights) = self.parse_entry(entry.as_ref())?;
            if namespaces.insert(name.to_owned(), rights).is_some_and(|earlier| earlier != rights) {
                return invalid("a namespace", "listed with one role", name.to_owned());
            }
        }
        if namespaces.len() > NAMESPACES_MAX {
            return invalid("the number of a client's namespaces", "at most 32", namespaces.len().to_string());
        }
        if let Some(name) = namespaces.keys().find(|name| !is_name(name, NAMESPACE_NAME_BYTES_MAX)) {
            return invalid("the name of a namespace", NAME_RULE, name.clone());
        }
        Ok(Self { namespaces, ..self })
    }

    /// Parses `NAME[:ROLE]`. A role that changes nothing is dropped, so that the rights have one spelling.
    fn parse_entry<'a>(&self, entry: &'a str) -> Result<(&'a str, Rights), IdentityError> {
        let Some((name, suffix)) = entry.split_once(':') else { return Ok((entry, Rights::OfRoles)) };
        match (role(suffix), self.is(Role::Writer)) {
            (Some(Role::Reader), true) => Ok((name, Rights::ReadOnly)),
            (Some(Role::Reader), false) | (Some(Role::Writer), true) => Ok((name, Rights::OfRoles)),
            _ => Err(IdentityError {
                field: "the role after a namespace",
                expected: "reader, or writer if the client has that role",
                found: entry.to_owned(),
            }),
        }
    }

    fn validated(cluster: ClusterUuid, roles: BTreeSet<Role>, name: String) -> Result<Self, IdentityError> {
        let invalid = |field, expected, found| Err(IdentityError { field, expected, found });
        if roles.is_empty() || (roles.len() > 1 && roles.iter().any(|role| is_node(*role))) {
            let found = roles.iter().map(ToString::to_string).collect::<Vec<_>>().join("+");
            return invalid("the roles", "one role of a node, or one or more of writer, reader and admin", found);
        }
        if roles.iter().any(|role| is_node(*role)) {
            // Require the canonical form: two spellings of an id would be two identities.
            if !name.parse::<u64>().is_ok_and(|id| id != 0 && id.to_string() == name) {
                return invalid("the name of a node", "its id, a number from 1 on", name);
            }
        } else if !is_name(&name, NAME_BYTES_MAX) {
            return invalid("the name of a client", NAME_RULE, name);
        }
        Ok(Self { cluster, roles, name, namespaces: BTreeMap::new() })
    }

    /// The identity's cluster.
    #[must_use]
    pub const fn cluster(&self) -> ClusterUuid {
        self.cluster
    }

    /// A client's name, or a node's number.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether this is a meta node or a data node.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.roles.iter().any(|role| is_node(*role))
    }

    /// Whether the identity has `role`.
    #[must_use]
    pub fn is(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    /// The roles, joined with `+`.
    #[must_use]
    pub fn roles(&self) -> String {
        self.roles.iter().map(ToString::to_string).collect::<Vec<_>>().join("+")
    }

    /// Whether this is a client that may use only some namespaces.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        !self.namespaces.is_empty()
    }

    /// Whether this is a node, or a client that may read every namespace. Only these get read keys.
    #[must_use]
    pub fn reads_everything(&self) -> bool {
        self.is_node() || (!self.is_limited() && (self.is(Role::Reader) || self.is(Role::Writer)))
    }

    /// The namespaces of a limited client, sorted. Empty for any other identity.
    pub fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.namespaces.keys().map(String::as_str)
    }

    /// Like [`Self::namespaces`], with the roles, as [`Self::limited_to`] takes them.
    #[must_use]
    pub fn limit(&self) -> Vec<String> {
        let entry = |(name, rights): (&String, &Rights)| match rights {
            Rights::OfRoles => name.clone(),
            Rights::ReadOnly => format!("{name}:{}", Role::Reader),
        };
        self.namespaces.iter().map(entry).collect()
    }

    /// Whether the identity's limit includes the namespace with this name, in any role.
    #[must_use]
    pub fn may_use(&self, namespace: &str) -> bool {
        !self.is_limited() || self.namespaces.contains_key(namespace)
    }

    /// Whether the identity is a writer in the namespace with this name.
    #[must_use]
    pub fn may_write(&self, namespace: &str) -> bool {
        self.is(Role::Writer) && (!self.is_limited() || self.namespaces.get(namespace) == Some(&Rights::OfRoles))
    }

    /// The node id, if this is a node with `role`.
    #[must_use]
    pub fn node_as(&self, role: Role) -> Option<NodeId> {
        if is_node(role) && self.is(role) { self.name.parse().ok().map(NodeId) } else { None }
    }

    /// The suffix of this identity's writer ids. It survives role changes. It depends on the limit, so that a
    /// limited client owns no grant or pin of a client with the same name and other namespaces, or other roles in them.
    #[must_use]
    pub fn owner_hash(&self) -> [u8; 8] {
        let named = Sha256::new().chain_update(OWNER_DOMAIN).chain_update(self.cluster.0).chain_update(&self.name);
        let hash = self.limit().iter().fold(named, |hash, entry| hash.chain_update("/").chain_update(entry)).finalize();
        let mut owner = [0; 8];
        owner.copy_from_slice(&hash[..8]);
        owner
    }

    /// Whether `writer` carries this identity's hash.
    #[must_use]
    pub fn owns(&self, writer: WriterId) -> bool {
        writer.owner() == self.owner_hash()
    }
}

fn is_name(name: &str, bytes_max: usize) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=bytes_max).contains(&name.len()) && name.bytes().all(allowed)
}

const fn is_node(role: Role) -> bool {
    matches!(role, Role::Meta | Role::DataNode)
}

/// Parses a role name.
#[must_use]
pub fn role(name: &str) -> Option<Role> {
    ROLES.into_iter().find(|role| role.to_string() == name)
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.roles(), self.name)?;
        if self.is_limited() {
            write!(f, "/{}", self.limit().join("+"))?;
        }
        Ok(())
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let malformed = || IdentityError {
            field: "the name in the certificate",
            expected: "quarry://CLUSTER/ROLE/NAME[/NAMESPACES]",
            found: text.chars().take(200).collect(),
        };
        let parts: Vec<&str> = text.strip_prefix(SCHEME).ok_or_else(malformed)?.split('/').collect();
        let (cluster, roles, name, namespaces) = match parts[..] {
            [cluster, roles, name] => (cluster, roles, name, Vec::new()),
            [cluster, roles, name, namespaces] => (cluster, roles, name, namespaces.split('+').collect()),
            _ => return Err(malformed()),
        };
        let cluster = cluster.parse().map_err(|_| malformed())?;
        let roles = roles.split('+').map(role).collect::<Option<BTreeSet<_>>>().ok_or_else(malformed)?;
        let identity = Self::validated(cluster, roles, name.to_owned())?.limited_to(&namespaces)?;
        // Require the canonical form, so that comparisons and logs use exactly the certified name.
        if identity.to_string() == text { Ok(identity) } else { Err(malformed()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterUuid = ClusterUuid([0xab; 16]);

    #[test]
    fn only_canonical_identities_parse() {
        let node = Identity::node(CLUSTER, Role::DataNode, NodeId(101)).unwrap();
        let client = Identity::client(CLUSTER, &[Role::Admin, Role::Writer], "ci-1").unwrap();
        assert_eq!(client.to_string(), format!("quarry://{CLUSTER}/writer+admin/ci-1"));
        for identity in [node, client] {
            assert_eq!(identity.to_string().parse(), Ok(identity));
        }
        let of = |rest: &str| format!("quarry://{CLUSTER}/{rest}").parse::<Identity>();
        for invalid in [
            "writer",
            "writer/",
            "writer/a/",
            "writer/a/b/c",
            "writer/a/c+b",
            "writer/a/b+b",
            "writer/a/b+",
            "writer/a/*",
            "writer/a/b:",
            "writer/a/:reader",
            "writer/a/b:writer",
            "writer/a/b:admin",
            "writer/a/b:reader:reader",
            "writer/a/b+b:reader",
            "reader/a/b:reader",
            "admin/a/b",
            "writer+admin/a/b",
            "datanode/1/b",
            "/a",
            "wrıter/a",
            "admin+writer/a",
            "writer+writer/a",
            "meta+writer/1",
            "meta+datanode/1",
            "meta/0",
            "meta/01",
            "meta/+1",
            "meta/one",
            "writer/a b",
            "writer/ä",
            "boss/a",
            "Writer/a",
        ] {
            assert!(of(invalid).is_err(), "{invalid}");
        }
        assert!(of(&format!("writer/{}", "a".repeat(NAME_BYTES_MAX))).is_ok());
        assert!(of(&format!("writer/{}", "a".repeat(NAME_BYTES_MAX + 1))).is_err());
        assert!("https://x/writer/a".parse::<Identity>().is_err());
    }

    fn writer(namespaces: &[&str]) -> Identity {
        Identity::client(CLUSTER, &[Role::Writer], "ci").unwrap().limited_to(namespaces).unwrap()
    }

    #[test]
    fn a_limited_client_may_use_exactly_its_namespaces() {
        let limited = writer(&["kv", "ckpt", "kv"]);
        assert_eq!(limited.to_string(), format!("quarry://{CLUSTER}/writer/ci/ckpt+kv"));
        assert_eq!(limited.to_string().parse(), Ok(limited.clone()));
        assert_eq!(["kv", "ckpt", "k", "kv2", "KV"].map(|it| limited.may_use(it)), [true, true, false, false, false]);
        assert!(writer(&[]).may_use("kv") && !writer(&[]).is_limited());
        let many: Vec<String> = (0..=NAMESPACES_MAX).map(|number| number.to_string()).collect();
        assert!(writer(&[]).limited_to(&many).is_err() && writer(&[]).limited_to(&many[1..]).is_ok());
    }

    #[test]
    fn a_namespace_can_lower_the_role_but_not_raise_it() {
        let engine = writer(&["models:reader", "kv:writer", "kv"]);
        assert_eq!(engine.to_string(), format!("quarry://{CLUSTER}/writer/ci/kv+models:reader"));
        assert_eq!(engine.to_string().parse(), Ok(engine.clone()));
        let rights = ["kv", "models", "models:reader"].map(|it| (engine.may_use(it), engine.may_write(it)));
        assert_eq!(rights, [(true, true), (true, false), (false, false)]);
        assert!(writer(&[]).may_write("kv") && writer(&[]).limited_to(&["kv", "kv:reader"]).is_err());

        let reader = |entry| Identity::client(CLUSTER, &[Role::Reader], "ci").unwrap().limited_to(&[entry]);
        assert_eq!(reader("kv:reader"), reader("kv"));
        assert!(!reader("kv").unwrap().may_write("kv") && reader("kv:writer").is_err());
    }

    #[test]
    fn the_hash_of_an_owner_never_changes() {
        for (namespaces, hashed) in [(&[][..], "ci"), (&["b", "a"], "ci/a/b")] {
            let released = Sha256::digest([&b"quarry-writer-v1\0"[..], &CLUSTER.0, hashed.as_bytes()].concat());
            assert_eq!(writer(namespaces).owner_hash(), released[..8]);
        }
    }

    #[test]
    fn namesakes_with_other_namespaces_own_other_writer_ids() {
        let lists: [&[&str]; 7] = [&[], &["a"], &["b"], &["a", "b"], &["ab"], &["a:reader", "b"], &["a", "b:reader"]];
        assert_eq!(BTreeSet::from(lists.map(|it| writer(it).owner_hash())).len(), lists.len());
    }

    #[test]
    fn node_and_client_roles_are_not_interchangeable() {
        assert!(Identity::node(CLUSTER, Role::Writer, NodeId(1)).is_err());
        assert!(Identity::client(CLUSTER, &[Role::Meta], "1").is_err());
        assert!(Identity::client(CLUSTER, &[], "a").is_err());
        let node = Identity::node(CLUSTER, Role::Meta, NodeId(2)).unwrap();
        assert_eq!((node.node_as(Role::Meta), node.node_as(Role::DataNode)), (Some(NodeId(2)), None));
    }

    #[test]
    fn writer_ownership_depends_on_name_and_cluster_but_not_roles() {
        let identity = |cluster, roles: &[Role], name: &str| Identity::client(cluster, roles, name).unwrap();
        let alice = identity(CLUSTER, &[Role::Writer], "alice");
        let writer = WriterId::owned_by([7; 8], alice.owner_hash());
        assert!(alice.owns(writer) && identity(CLUSTER, &[Role::Writer, Role::Admin], "alice").owns(writer));
        assert!(!identity(CLUSTER, &[Role::Writer], "bob").owns(writer));
        assert!(!identity(ClusterUuid([1; 16]), &[Role::Writer], "alice").owns(writer));
        assert!(!alice.owns(WriterId::anonymous([7; 8])));
    }
}
