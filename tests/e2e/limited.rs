//! Clients whose credentials are limited to namespaces.

use crate::trust::{Authority, DAY, forbidden, raw_writer_as, server_addresses};
use quarry_client::{CallError, Client, Cluster, NamespaceError, NamespaceSpec, ObjectError, ObjectsSpec, Options};
use quarry_proto::{calls::CALLS, multiplex::Route, refusal::Refusal, v1};
use quarry_tests::{
    TestCluster, bare,
    calls::{self, CallFailure},
    cluster::{SHARD, create_namespace, fresh_name},
    raw::GrantParams,
    seed::pattern,
    shared, soon, tools,
    wait::TIMEOUT,
};
use quarry_trust::{Identity, permissions::callers};
use quarry_wire::certificate::Role;
use std::time::Duration;

fn writer(authority: &Authority, namespaces: &[&str]) -> Identity {
    authority.client(&[Role::Writer], "limited").limited_to(namespaces).unwrap()
}

async fn connect(cluster: &TestCluster, authority: &Authority, identity: &Identity) -> Client {
    let file = Cluster::from_file(cluster.cluster_file()).unwrap().with_credentials(authority.file(identity, DAY));
    Client::connect(file, Options { timeout: TIMEOUT, ..Options::default() }).await.unwrap()
}

#[tokio::test]
async fn a_limited_client_uses_and_sees_only_its_namespaces() {
    let cluster = shared().await;
    let (authority, admin) = (Authority::of(&cluster), cluster.patient_client().await);
    let (values, objects) = (fresh_name("limited"), fresh_name("limited"));
    // The client connects before its namespaces exist.
    let client = connect(&cluster, &authority, &writer(&authority, &[&values, &objects])).await;
    let other = admin.create_objects(ObjectsSpec::new(fresh_name("other"))).await.unwrap().info().name.clone();
    let folder = cluster.origin_folder().join(&objects);
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("theirs"), "found").unwrap();
    let spec = ObjectsSpec::new(&objects).origin(format!("folder://{objects}").parse().unwrap());
    let id = admin.create_objects(spec).await.unwrap().info().id;
    admin.create_namespace(NamespaceSpec::cache(&values)).await.unwrap();

    let blocks = client.namespace(&values).await.unwrap();
    blocks.put("key", "value").await.unwrap();
    assert_eq!(&blocks.get("key").await.unwrap().unwrap().bytes[..], b"value");
    let files = client.objects(&objects).await.unwrap();
    files.put("ours", pattern(1, 1 << 20)).await.unwrap();
    assert!(files.get("ours").await.unwrap().unwrap() == pattern(1, 1 << 20));
    assert_eq!(files.get("theirs").await.unwrap().unwrap(), "found");
    assert_eq!(files.list("", None, 10).await.unwrap().entries.len(), 2);

    let listed = client.list_namespaces().await.unwrap();
    assert!(listed.len() == 2 && listed.iter().all(|it| it.name == values || it.name == objects), "{listed:?}");
    let trust = authority.trust(&writer(&authority, &[&objects]));
    let link = calls::connect_as(&trust, &server_addresses(&cluster)[0]).await.unwrap();
    let described = soon("the replica knows the namespace", async || {
        let mut meta = v1::objects_client::ObjectsClient::new(link.clone());
        let reply = calls::reply(meta.describe_objects(v1::DescribeObjectsRequest::default())).await.ok()?;
        reply.policies.contains_key(&id.0).then_some(reply)
    })
    .await;
    assert_eq!((described.policies.len(), described.folders.len()), (1, 0));
    for name in [other.as_str(), "absent"] {
        let error = client.objects(name).await.unwrap_err();
        assert!(matches!(error, ObjectError::Call(CallError::NamespaceForbidden { .. })), "{error}");
        assert!(error.to_string().contains(&format!("cover {name:?}")) && !error.is_retryable(), "{error}");
    }
}

#[tokio::test]
async fn a_writer_only_reads_a_namespace_with_the_role_reader() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let admin = cluster.patient_client().await;
    let kv = create_namespace(&admin, 1, None).await.info().name.clone();
    let theirs = create_namespace(&admin, 1, None).await;
    theirs.put("key", "theirs").await.unwrap();
    let models = admin.create_objects(ObjectsSpec::new(fresh_name("models"))).await.unwrap();
    models.put("key", "theirs").await.unwrap();
    let (values_name, objects_name) = (&theirs.info().name, &models.info().name);
    let identity = writer(&authority, &[&kv, &format!("{values_name}:reader"), &format!("{objects_name}:reader")]);
    let client = connect(&cluster, &authority, &identity).await;

    client.namespace(&kv).await.unwrap().put("key", "ours").await.unwrap();
    let values = client.namespace(values_name).await.unwrap();
    let objects = client.objects(objects_name).await.unwrap();
    let (pem, file) = (authority.file(&identity, DAY), cluster.cluster_file());
    let (pem, file) = (pem.to_str().unwrap(), file.to_str().unwrap());
    let command = async |name: &str| {
        let args = ["put", "--namespace", name, "new", file, "--cluster", file, "--credentials", pem];
        tools::run("quarry", &args).await.expect_failure()
    };
    let refusals = [
        (values_name, values.put("new", "ours").await.unwrap_err().to_string()),
        (values_name, values.delete("key").await.unwrap_err().to_string()),
        (values_name, command(values_name).await),
        (objects_name, objects.put("new", "ours").await.unwrap_err().to_string()),
        (objects_name, objects.put("large", vec![1; 9 << 20]).await.unwrap_err().to_string()),
        (objects_name, objects.delete("key").await.unwrap_err().to_string()),
        (objects_name, command(objects_name).await),
    ];
    for (name, refusal) in refusals {
        // A call that had retried until its deadline would report that instead.
        assert!(refusal.contains("request refused") && !refusal.contains("deadline"), "{refusal}");
        assert!(refusal.contains(&format!("{name:?}, which these credentials may only read")), "{refusal}");
    }
    assert_eq!(&values.get("key").await.unwrap().unwrap().bytes[..], b"theirs");
    assert_eq!(objects.get("key").await.unwrap().unwrap(), "theirs");
}

#[tokio::test]
async fn the_limit_follows_a_name_that_is_deleted_and_created_again() {
    let cluster = shared().await;
    let (authority, admin) = (Authority::of(&cluster), cluster.patient_client().await);
    let name = create_namespace(&admin, 1, None).await.info().name.clone();
    let client = connect(&cluster, &authority, &writer(&authority, &[&name])).await;
    let old = client.namespace(&name).await.unwrap();
    admin.delete_namespace(&name, quarry_client::Unuploaded::Refuse).await.unwrap();
    soon("the old handle fails", async || old.get("key").await.err().filter(|it| it.to_string().contains("deleted")))
        .await;
    let gone = client.namespace(&name).await;
    assert!(matches!(gone, Err(NamespaceError::Call(CallError::UnknownNamespace { .. }))), "{gone:?}");
    admin.create_namespace(NamespaceSpec::cache(&name)).await.unwrap();
    client.namespace(&name).await.unwrap().put("key", "value").await.unwrap();
}

#[tokio::test]
async fn meta_and_data_nodes_refuse_every_call_that_names_another_namespace() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let other = create_namespace(&cluster.client().await, 1, None).await.info().id;
    let trust = authority.trust(&writer(&authority, &["elsewhere"]));
    // The check precedes routing, so each kind of node refuses all calls.
    for address in server_addresses(&cluster) {
        let channel = calls::channel_as(&trust, &address).await.unwrap();
        for call in CALLS.iter().filter(|call| callers(call.path).unwrap().contains(&Role::Writer)) {
            for field in call.request {
                let result = soon("the node knows the namespace", async || {
                    let result = bare::call(channel.clone(), call.path, field.message_with(other).into()).await;
                    Some(result.map_err(CallFailure::from))
                        .filter(|it| !matches!(it, Err(CallFailure::Refused(Refusal::NotReady(_)))))
                })
                .await;
                let refusal = forbidden(result);
                assert!(refusal.expected[0].contains(&format!("{other} ")), "{}", call.path);
                if Route::at(call.path).is_some() {
                    let channel = calls::channel_as(&trust, &address).await.unwrap();
                    let mut stream = bare::BareStream::open(channel).await.unwrap();
                    let result = stream.call(1, call.path, field.message_with(other).into()).await;
                    assert_eq!(forbidden(result.map_err(CallFailure::from)), refusal, "on a stream");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_limited_client_cannot_use_the_grants_and_pins_of_a_namesake() {
    let cluster = shared().await;
    let authority = Authority::of(&cluster);
    let elsewhere = create_namespace(&cluster.client().await, 1, None).await.info().clone();
    let blocks = create_namespace(&cluster.client().await, 2, None).await;
    let owner = raw_writer_as(&cluster, &authority, &writer(&authority, &[&blocks.info().name])).await;
    let ttl = Duration::from_secs(20);
    let params = GrantParams { namespace: blocks.info().id, slot_size: 4096, slots: 8, ttl, avoid: Vec::new() };
    let granted = owner.grant(&params).await.unwrap();
    let (grant, id) = (Some(granted.grant.id.into()), calls::id_bytes(owner.id.0));

    let (trust, namespace) = (authority.trust(&writer(&authority, &[&elsewhere.name])), elsewhere.id.0);
    let holder = owner.address(granted.grant.holders[0].region.node);
    let mut data = v1::data_node_client::DataNodeClient::new(calls::connect_as(&trust, holder).await.unwrap());
    let mut meta = v1::control_client::ControlClient::new(calls::connect_as(&trust, &owner.metas()[0]).await.unwrap());
    let arm = v1::ArmRequest { grant: granted.bytes.clone(), writer: id.clone(), rails: Vec::new() };
    let commit = v1::CommitRequest { grant, writer: id.clone(), ..Default::default() };
    let close = v1::CloseRequest { grant, writer: id.clone(), drained: false };
    let seal = v1::SealRequest { grant, writer: id.clone(), ..Default::default() };
    let lookup = v1::LookupRequest { shard: SHARD, namespace, owner: id.clone(), ..Default::default() };
    let keep = v1::KeepPinsRequest { shard: SHARD, namespace, owner: id, ..Default::default() };
    let refusals = [
        forbidden(calls::reply(data.arm(arm)).await),
        forbidden(calls::reply(data.commit(commit)).await),
        forbidden(calls::reply(data.close(close)).await),
        forbidden(calls::reply(meta.seal(seal)).await),
        forbidden(calls::reply(meta.lookup_shards(v1::LookupShardsRequest { items: vec![lookup] })).await),
        forbidden(calls::reply(meta.keep_pins(keep)).await),
    ];
    assert!(refusals.iter().all(|it| it.expected[0].contains(&owner.id.to_string())), "{refusals:?}");
    owner.arm_all(&granted).await;
}

#[tokio::test]
async fn a_limited_writer_gets_a_zeroed_slab() {
    const SLOT: usize = 1 << 20;
    let cluster = TestCluster::start_with(|spec| {
        quarry_tests::cluster::small(spec, 1, 16 << 20);
        spec.plaintext = false;
    })
    .await;
    let (authority, admin) = (Authority::of(&cluster), cluster.client().await);
    let (theirs, ours) = (create_namespace(&admin, 1, None).await, create_namespace(&admin, 1, None).await);
    let ttl = Duration::from_secs(30);
    let slot = |namespace| GrantParams { namespace, slot_size: 1 << 20, slots: 1, ttl, avoid: Vec::new() };
    let owner = cluster.raw().await;
    let first = owner.grant(&slot(theirs.info().id)).await.unwrap();
    let (region, base) = (first.grant.holders[0].region, first.grant.holders[0].base);
    owner.write(&owner.arm(region.node, &first).await.unwrap(), 0, &pattern(1, SLOT)).await.unwrap();
    owner.seal(&first, 0).await.unwrap();
    let record = owner.record(region).await;
    let slab = async || owner.read(&record, base.0, SLOT).await.unwrap();

    let limited = raw_writer_as(&cluster, &authority, &writer(&authority, &[&ours.info().name])).await;
    let second = soon("the slab is granted again", async || {
        loop {
            let next = limited.grant(&slot(ours.info().id)).await.ok()?;
            if next.grant.holders[0].base == base {
                return Some(next);
            }
        }
    })
    .await;
    assert!(slab().await == pattern(1, SLOT));
    let armed = limited.arm(region.node, &second).await.unwrap();
    assert!(slab().await == vec![0; SLOT]);
    limited.write(&armed, 0, &pattern(2, SLOT)).await.unwrap();
    limited.arm(region.node, &second).await.unwrap();
    assert!(slab().await == pattern(2, SLOT), "a repeated Arm keeps what was written");
}

#[tokio::test]
async fn the_command_makes_limited_credentials_and_exits_with_7_outside_them() {
    let cluster = shared().await;
    let own = create_namespace(&cluster.client().await, 1, None).await.info().name.clone();
    let folder = tempfile::tempdir().unwrap();
    let [root, pem, file] = [cluster.dir().join("root.key"), folder.path().join("c.pem"), cluster.cluster_file()]
        .map(|path| path.display().to_string());
    let make = async |role| {
        let args = ["keys", "client", "--root", &root, "--role", role, "--name", "n", "--namespace", &own];
        tools::run("quarry", &[&args[..], &["--out", &pem]].concat()).await
    };
    assert_eq!(make("admin").await.code, Some(2));
    assert!(make("reader").await.succeeded());
    let list = async |namespace: &str| {
        let connect = ["--cluster", &file, "--credentials", &pem, "--timeout", "60s"];
        tools::run("quarry", &[&["ls", "--namespace", namespace][..], &connect].concat()).await
    };
    let (allowed, refused) = (list(&own).await, list("other").await);
    assert!(allowed.succeeded(), "{allowed:?}");
    assert!(refused.code == Some(7) && refused.stderr.contains("client --namespace"), "{refused:?}");
}
