"""The keys of blocks and their groups, and keys that are hashed ahead of their jobs."""

from collections.abc import Iterator

import pytest

from quarry_store import InvalidArgumentError, LocalCluster, Namespace
from quarry_store.blocks import BlockClient
from support import MIB, payload

DATA = {"whole": payload(1, 100), "as long as a manifest": payload(2, 23), "large": payload(3, 4 * MIB + 1)}


@pytest.fixture
def blocks(cluster: LocalCluster, namespace: Namespace) -> Iterator[BlockClient]:
    with BlockClient(cluster.file, namespace.name, budget=60, lease_hits=True) as blocks:
        yield blocks


@pytest.mark.parametrize(("group", "tag"), [(None, "e3b0c44298fc"), ("", "e3b0c44298fc"), ("abc", "ba7816bf8f01")])
def test_the_stored_keys_never_change(blocks: BlockClient, namespace: Namespace, group: str | None, tag: str) -> None:
    assert blocks.store(blocks.keys("a", ["bc"], group=group), [[b"k", b"v"]]).wait().ok == [True]
    assert list(namespace.list()) == [f"kv1/{tag}ba7816bf8f01cfea414140de5dae2223"]
    assert blocks.lookup(blocks.keys(b"ab", [b"c"], group=group)).wait().ok == [True]


@pytest.mark.parametrize("group", [None, "model"])
def test_a_hashed_key_and_its_name_are_the_same_block(blocks: BlockClient, group: str | None) -> None:
    prefix = "é" * 200
    keys, names = blocks.keys(prefix, DATA, group=group), [prefix + name for name in DATA]
    assert all(blocks.store(names, DATA.values(), group=group).wait().ok)
    assert all(blocks.lookup(keys).wait().ok)
    assert all(blocks.lookup(blocks.keys(prefix, DATA), group=group).wait().ok)

    buffers = [bytearray(len(it)) for it in DATA.values()]
    assert all(blocks.load([names[0], *keys[1:]], buffers, group=group).wait().ok)
    assert buffers == list(DATA.values())
    blocks.unlock(names)
    assert blocks.locked == 3
    blocks.unlock(keys)
    assert blocks.locked == 0


def test_plain_names_take_the_group_of_their_job(blocks: BlockClient, namespace: Namespace) -> None:
    assert all(blocks.store(DATA, DATA.values(), group="g").wait().ok)
    assert not any(blocks.lookup(DATA).wait().ok + blocks.lookup(DATA, group="other").wait().ok)
    assert all(blocks.lookup(DATA, group="g").wait().ok)
    buffers = [bytearray(len(it)) for it in DATA.values()]
    assert all(blocks.load(DATA, buffers, group="g").wait().ok)
    assert buffers == list(DATA.values())
    blocks.unlock(DATA)
    assert blocks.locked == 0

    blocks.clear("g")
    assert not any(blocks.lookup(DATA, group="g").wait().ok)
    assert not list(namespace.list())


def test_blocks_without_a_group_are_cleared_as_the_empty_group(blocks: BlockClient) -> None:
    for group in (None, "g"):
        assert blocks.store(["name"], [b"bytes"], group=group).wait().ok == [True]
    blocks.clear("")
    assert [blocks.lookup(["name"], group=group).wait().ok for group in (None, "g")] == [[False], [True]]


def test_a_name_that_is_locked_in_two_groups_keeps_both_blocks_until_its_last_unlock(blocks: BlockClient) -> None:
    for group in (b"a", b"b"):
        assert blocks.store(["name"], [group], group=group).wait().ok == [True]
        assert blocks.lookup(["name"], group=group).wait().ok == [True]
    blocks.unlock(["name"])
    assert blocks.locked == 2

    for group in (b"a", b"b"):
        buffer = bytearray(1)
        assert blocks.load(["name"], [buffer], group=group).wait().ok == [True]
        assert buffer == group
    assert blocks.load(["name"], [bytearray(1)]).wait().ok == [False]
    blocks.unlock(["name"])
    assert blocks.locked == 0


def test_a_key_with_a_group_unlocks_only_its_own_block(blocks: BlockClient) -> None:
    a, b = (blocks.keys("", ["name"], group=group) for group in "ab")
    for keys in (a, b):
        assert blocks.store(keys, [b"bytes"]).wait().ok == blocks.lookup(keys).wait().ok == [True]
    for keys, locked in [(a, 1), (a, 1), (b, 0)]:
        blocks.unlock(keys)
        assert blocks.locked == locked


def test_a_job_of_several_groups_is_refused(blocks: BlockClient) -> None:
    [a], [b], [empty] = (blocks.keys("", ["block"], group=group) for group in ("a", "b", ""))
    assert blocks.lookup([a, "name"], group="a").wait().ok == blocks.lookup([empty, "name"]).wait().ok == [False] * 2
    for keys, group in [([a, b], None), ([a], "b"), ([a, "name"], None), (["name", a], None)]:
        with pytest.raises(InvalidArgumentError, match="same group"):
            blocks.lookup(keys, group=group)
