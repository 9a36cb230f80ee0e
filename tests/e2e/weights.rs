//! The transfers of live weights, on the fabric and on the local path. The tests of Python cover versions and holds.

use futures::future::join_all;
use quarry_client::{
    Client, Cluster, GetError, LocalPath, Namespace, NamespaceSpec, Options,
    weights::{HeldVersion, Layout, Part, Rewind, Slice, Tensor, Weights, WeightsError},
};
use quarry_tests::{TestCluster, raw::GrantParams, seed::pattern, soon, wait::TIMEOUT};
use quarry_wire::ids::NodeId;
use std::{ops::Range, time::Duration};
use tokio::time::{sleep, timeout};

const PATHS: [LocalPath; 2] = [LocalPath::Off, LocalPath::Always];

/// Tensors or slices, each with its elements.
type Model = Vec<(Slice, Vec<u8>)>;

/// Starts a cluster whose namespace `models` has a copy on each data node.
async fn start(data_nodes: u8) -> (TestCluster, Namespace) {
    let cluster = TestCluster::start_small(data_nodes.into(), 1 << 30).await;
    let spec = NamespaceSpec { copies: data_nodes, quota_bytes: Some(1 << 30), ..NamespaceSpec::cache("models") };
    let models = connect(&cluster, LocalPath::Off).await.create_memory_namespace(spec).await.unwrap();
    (cluster, models)
}

async fn connect(cluster: &TestCluster, path: LocalPath) -> Client {
    let builder = Client::builder(Cluster::from_file(cluster.cluster_file()).unwrap());
    let client = builder.options(Options { timeout: TIMEOUT, ..Options::default() }).local_path(path).connect();
    let client = client.await.unwrap();
    for probe in client.probe_local_paths().await.unwrap() {
        assert_eq!(probe.outcome.is_ok(), path == LocalPath::Always, "{probe:?}");
    }
    client
}

/// Three layers with these parameters.
fn model(parameters: &[(&str, &str, &[usize])]) -> Model {
    let tensors = (0..3).flat_map(|layer| {
        parameters.iter().map(move |(name, dtype, shape)| Tensor::new(format!("layers.{layer}.{name}"), *dtype, *shape))
    });
    let filled = |(seed, tensor): (u64, Tensor)| {
        let bytes = tensor.bytes().unwrap();
        // The period is a prime, so no two rows are alike.
        let mut elements = pattern(seed, 100_003).repeat(bytes.div_ceil(100_003));
        elements.truncate(bytes);
        (Slice::whole(tensor), elements)
    };
    (0..).zip(tensors).map(filled).collect()
}

/// 96 MiB, which is more than one window or lookup.
fn large_model() -> Model {
    model(&[("up_proj", "BF16", &[2048, 8192])])
}

/// The part of a whole tensor that has `range_of` each dimension and its length.
fn part((whole, elements): &(Slice, Vec<u8>), range_of: impl Fn(usize, usize) -> Range<usize>) -> (Slice, Vec<u8>) {
    let shape = &whole.tensor().shape;
    let ranges = Vec::from_iter(shape.iter().enumerate().map(|(dimension, length)| range_of(dimension, *length)));
    let mut pieces = vec![&elements[..]];
    for (range, length) in ranges.iter().zip(shape) {
        let mut inner = Vec::new();
        for piece in pieces {
            let row_bytes = piece.len() / length.max(&1);
            inner.extend(range.clone().map(|row| &piece[row * row_bytes..(row + 1) * row_bytes]));
        }
        pieces = inner;
    }
    (Slice::new(whole.tensor().clone(), ranges), pieces.concat())
}

fn slices(model: &Model) -> Vec<Slice> {
    model.iter().map(|(slice, _)| slice.clone()).collect()
}

fn blank(model: &[(Slice, Vec<u8>)]) -> Model {
    model.iter().map(|(slice, elements)| (slice.clone(), vec![0; elements.len()])).collect()
}

async fn publish(weights: &Weights, ranks: &[Model]) -> HeldVersion {
    let layout = Layout::plan(&Vec::from_iter(ranks.iter().map(slices))).unwrap();
    let attempt = weights.begin(1, Rewind::Refuse).await.unwrap();
    let writes = ranks.iter().enumerate().map(|(rank, sources)| weights.write(attempt, &layout, rank, sources));
    join_all(writes).await.into_iter().for_each(Result::unwrap);
    weights.open(weights.commit(attempt, &layout).await.unwrap().id).await.unwrap()
}

async fn assert_reads(version: &HeldVersion, expected: &[(Slice, Vec<u8>)]) {
    let mut targets = blank(expected);
    version.read_into(&mut targets).await.unwrap();
    for ((slice, found), (_, expected)) in targets.iter().zip(expected) {
        assert!(found == expected, "{slice:?} has other elements");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slices_of_any_shape_are_read_as_several_ranks_have_written_them() {
    let (cluster, _) = start(1).await;
    let whole = model(&[
        ("gate_up_proj", "BF16", &[515, 258]),
        ("experts", "F32", &[9, 35, 66]),
        ("conv", "U8", &[3, 2, 5, 5]),
        ("bias", "F64", &[150_001]),
        ("scale", "F32", &[]),
        ("empty", "F32", &[0, 4]),
    ]);
    let parts =
        |range_of: &dyn Fn(usize, usize) -> Range<usize>| Vec::from_iter(whole.iter().map(|it| part(it, range_of)));
    let third = |split, rank: usize| {
        parts(&|dimension, length| {
            if dimension == split { rank * length / 3..(rank + 1) * length / 3 } else { 0..length }
        })
    };
    for (split, path) in PATHS.into_iter().enumerate() {
        let client = connect(&cluster, path).await;
        let weights = client.weights("models", &format!("split-{split}")).await.unwrap();
        let version = publish(&weights, &[0, 1, 2].map(|rank| third(split, rank))).await;
        let before = client.local_bytes();
        assert_reads(&version, &whole).await;
        assert_eq!(client.local_bytes() - before, if path == LocalPath::Always { version.info().bytes } else { 0 });

        let inner = parts(&|_, length| length / 5..length - length / 7);
        let overlapping = [third(1, 1), third(2, 2), inner.clone(), parts(&|_, length| length / 2..length / 2)];
        assert_reads(&version, &overlapping.concat()).await;
        assert_reads(&version, &inner[6..7]).await;
        assert_reads(&version, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slices_that_do_not_match_the_layout_are_refused_before_any_is_filled() {
    let (cluster, _) = start(1).await;
    let weights = connect(&cluster, LocalPath::Always).await.weights("models", "policy").await.unwrap();
    let whole = model(&[("w", "F32", &[64, 64])]);
    let version = publish(&weights, std::slice::from_ref(&whole)).await;
    let tensor = whole[1].0.tensor();
    let wrong = [
        (Slice::whole(Tensor::new("other", "F32", [64, 64])), 64 * 64 * 4, "has no tensor"),
        (Slice::whole(Tensor::new(&tensor.name, "F32", [32, 128])), 64 * 64 * 4, "is F32 [64, 64], not"),
        (Slice::new(tensor.clone(), [0..64, 1..65]), 64 * 64 * 4, "does not lie in"),
        (Slice::whole(tensor.clone()), 64, "but its memory 64"),
    ];
    for (slice, bytes, why) in wrong {
        let mut targets = [blank(&whole), vec![(slice, vec![0; bytes])]].concat();
        let refusal = version.read_into(&mut targets).await.unwrap_err();
        assert!(matches!(refusal, WeightsError::Invalid { .. }) && refusal.to_string().contains(why), "{refusal}");
        assert!(targets[..3] == blank(&whole));
    }

    let layout = Layout::plan(&[slices(&whole)]).unwrap();
    let attempt = weights.begin(2, Rewind::Refuse).await.unwrap();
    let halved = [whole[0].clone(), whole[1].clone(), part(&whole[2], |_, length| 0..length / 2)];
    for sources in [&whole[..2], &halved] {
        let refusal = weights.write(attempt, &layout, 0, sources).await.unwrap_err().to_string();
        assert!(refusal.contains("rank 0 lacks the slice of \"layers.2.w\""), "{refusal}");
    }
    assert!(matches!(weights.commit(attempt, &layout).await, Err(WeightsError::Lost { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_reads_run_side_by_side_and_touch_no_memory_after_a_cancellation() {
    let (cluster, _) = start(1).await;
    let whole = large_model();
    for (number, path) in PATHS.into_iter().enumerate() {
        let client = connect(&cluster, path).await;
        let weights = client.weights("models", &format!("large-{number}")).await.unwrap();
        let version = publish(&weights, std::slice::from_ref(&whole)).await;

        // Reads that are no longer polled keep their windows, and must not delay another.
        let mut memory = [(); 6].map(|()| blank(&whole));
        let mut stopped = Vec::new();
        for (milliseconds, targets) in [0, 1, 3, 6, 12, 24].into_iter().zip(&mut memory) {
            let mut read = Box::pin(version.read_into(targets));
            if timeout(Duration::from_millis(milliseconds), &mut read).await.is_err() {
                stopped.push(read);
            }
        }
        assert!(!stopped.is_empty());
        assert_reads(&version, &whole).await;
        drop(stopped);

        let ([targets, ..], zeros) = (&mut memory, blank(&whole));
        for milliseconds in [1, 5, 15] {
            drop(timeout(Duration::from_millis(milliseconds), version.read_into(targets)).await);
            targets.iter_mut().zip(&zeros).for_each(|((_, elements), (_, zeros))| elements.copy_from_slice(zeros));
            sleep(Duration::from_millis(50)).await;
            assert!(*targets == zeros, "a cancelled read has written");
        }

        // A client without cached descriptors reads its batches at once, each with one resolve at most.
        let reader = connect(&cluster, path).await;
        let version = reader.weights("models", weights.name()).await.unwrap().open(version.info().id).await.unwrap();
        let before = reader.stats();
        let batches = version.batches(&slices(&whole), 8 << 20).unwrap();
        let read = async |batch: &Vec<Part>| {
            let expected = batch.iter().map(|it| {
                let rows = it.slice.ranges().next().unwrap();
                (it.slice.clone(), whole[it.place].1[rows.start * 2 * 8192..rows.end * 2 * 8192].to_vec())
            });
            assert_reads(&version, &Vec::from_iter(expected)).await;
        };
        join_all(batches.iter().map(read)).await;
        let after = reader.stats();
        assert_eq!((after.fabric_read_bytes - before.fabric_read_bytes) >> 20, 96);
        assert!(after.control_calls["Resolve"] - before.control_calls["Resolve"] <= batches.len() as u64);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_may_be_endless_but_ends_at_a_refusal_and_names_silent_servers() {
    let (cluster, _) = start(1).await;
    let weights = connect(&cluster, LocalPath::Off).await.weights("models", "policy").await.unwrap();
    let ranks = [model(&[("w", "F32", &[4])])];
    let first = publish(&weights, &ranks).await.info().id;
    assert_eq!(weights.watch(None, Duration::MAX).await.unwrap().id, first);
    assert_eq!(weights.wait(None, Duration::MAX).await.unwrap().info().id, first);

    let (staying, leaving) = (weights.report("staying").await.unwrap(), weights.report("leaving").await.unwrap());
    staying.set(Some(first), "");
    leaving.set(Some(first), "");
    weights.wait_until_served(None, 2, Duration::MAX).await.unwrap();
    drop(leaving);
    soon("one server is left", async || (weights.servers().await.unwrap().len() == 1).then_some(())).await;
    let late = weights.wait_until_served(None, 2, Duration::ZERO).await.unwrap_err().to_string();
    assert_eq!(late, format!("only 1 of 2 servers served version {first} in time: \"leaving\" has stopped reporting"));

    let second = publish(&weights, &ranks).await.info().id;
    staying.refuse(Some(first), second, "it lacks a layer");
    let refused = timeout(TIMEOUT, weights.wait_until_served(None, 1, Duration::MAX)).await.unwrap().unwrap_err();
    assert!(matches!(refused, WeightsError::Refused { .. }) && refused.to_string().contains("a layer"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_of_the_class_memory_queue_at_their_shard_and_pass_a_dead_writer() {
    let (cluster, models) = start(1).await;
    let client = connect(&cluster, LocalPath::Off).await;
    let cache = client.create_namespace(NamespaceSpec { copies: 1, ..NamespaceSpec::cache("cache") }).await.unwrap();
    let raw = cluster.raw().await;
    let must_wait = async |namespace: &Namespace, slot_size| {
        let ttl = Duration::from_secs(30);
        let params = GrantParams { namespace: namespace.info().id, slot_size, slots: 1, ttl, avoid: Vec::new() };
        raw.must_wait(&params).await.unwrap()
    };

    assert!(!must_wait(&models, 32 << 20).await);
    // One request passes after each pause, which doubles.
    soon("a request waits", async || must_wait(&models, 1 << 20).await.then_some(())).await;
    assert!(!must_wait(&models, 64 << 10).await);
    for _ in 0..3 {
        assert!(!must_wait(&cache, 32 << 20).await);
    }
    models.put("large", vec![7; 2 << 20]).await.unwrap();
}

/// Stores the value of `key` again, and then flips one bit of its payload on each of the `damaged` nodes.
async fn damage(cluster: &TestCluster, models: &Namespace, key: &str, damaged: &[u64]) {
    let payload = models.get(key).await.unwrap().unwrap().bytes;
    models.delete(key).await.unwrap();
    let mut raw = cluster.raw().await;
    let ttl = Duration::from_secs(30);
    let params = GrantParams { namespace: models.info().id, slot_size: 1 << 20, slots: 1, ttl, avoid: Vec::new() };
    let granted = raw.grant(&params).await.unwrap();
    let armed = raw.arm_all(&granted).await;
    let mut frame = raw.frame(&granted, 0, key, &payload);
    raw.write_frame(&granted, &armed, &frame).await;
    raw.commit(NodeId(101), &granted, armed.keys().copied(), vec![frame.entry.clone()]).await.unwrap();
    frame.bytes[payload.len() / 2] ^= 1;
    for node in damaged {
        raw.write(&armed[&NodeId(*node)], 0, &frame.bytes).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_copy_of_a_pack_is_overwritten_from_another_or_fails_the_read() {
    let (cluster, models) = start(2).await;
    let whole = model(&[("bias", "F32", &[50_000])]);
    let trainer = connect(&cluster, LocalPath::Off).await;
    for (number, path) in PATHS.into_iter().enumerate() {
        let reader = connect(&cluster, path).await;
        for (case, damaged) in [&[101][..], &[102], &[101, 102]].into_iter().enumerate() {
            let name = format!("damaged-{number}-{case}");
            let published =
                publish(&trainer.weights("models", &name).await.unwrap(), std::slice::from_ref(&whole)).await;
            let pack = models.list(format!(".weights/{name}@"), None, 1).await.unwrap().entries.remove(0).key;
            damage(&cluster, &models, str::from_utf8(pack.as_bytes()).unwrap(), damaged).await;

            let version = reader.weights("models", &name).await.unwrap().open(published.info().id).await.unwrap();
            if damaged.len() == 1 {
                assert_reads(&version, &whole).await;
            } else {
                let error = version.read_into(&mut blank(&whole)).await.unwrap_err();
                // The holders may have dropped the copies that the read has reported.
                let is_explained =
                    matches!(error, WeightsError::Get(GetError::Corrupt { .. }) | WeightsError::Lost { .. });
                assert!(is_explained && reader.stats().damaged_copies > 0, "{error}");
            }
        }
    }
}

/// The binding for Python runs transfers in tasks.
#[expect(dead_code, reason = "it only has to compile")]
fn transfers_can_move_between_threads(weights: Weights, version: HeldVersion, layout: Layout, mut model: Model) {
    tokio::spawn(async move {
        weights.write(weights.begin(1, Rewind::Refuse).await?, &layout, 0, &model).await?;
        version.read_into(&mut model).await
    });
}
