"""The two formats of the blocks' keys, and keys that are hashed ahead of their jobs."""

from collections.abc import Iterator

import pytest

from quarry_store import InvalidArgumentError, LocalCluster, Namespace
from quarry_store.blocks import BlockClient
from support import MIB, payload

Clients = dict[int, BlockClient]


@pytest.fixture
def clients(cluster: LocalCluster, namespace: Namespace) -> Iterator[Clients]:
    """A client of each key format. The first has the settings of a released configuration."""
    config = {"cluster": cluster.file, "namespace": namespace.name, "budget": 60}
    with (
        BlockClient.from_config(config, lease_hits=True) as first,
        BlockClient.from_config(config | {"key_format": "2"}, lease_hits=True) as second,
    ):
        yield {1: first, 2: second}


@pytest.mark.parametrize(
    ("key_format", "group", "head", "values"),
    [
        (1, None, "kv1/ba7816bf8f01cfea414140de5dae2223", 3),
        (1, "abc", "kv1/ba7816bf8f01cfea414140de5dae2223", 3),
        (2, None, "kv1/e3b0c44298fcba7816bf8f01cfea414140de5dae2223", 1),
        (2, "abc", "kv1/ba7816bf8f01ba7816bf8f01cfea414140de5dae2223", 1),
    ],
)
def test_the_stored_keys_never_change_and_only_their_own_format_finds_them(
    clients: Clients, namespace: Namespace, key_format: int, group: str | None, head: str, values: int
) -> None:
    writer = clients[key_format]
    assert writer.store(writer.keys("a", ["bc"], group=group), [[b"k", b"v"]]).wait().ok == [True]
    assert namespace.exists(head)
    assert len(list(namespace.list())) == values

    for number, reader in clients.items():
        assert reader.lookup(reader.keys(b"ab", [b"c"], group=group)).wait().ok == [number == key_format]


@pytest.mark.parametrize("key_format", [1, 2])
def test_a_hashed_key_and_its_name_are_the_same_block(clients: Clients, key_format: int) -> None:
    blocks, prefix = clients[key_format], "é" * 200
    data = {"small": payload(1, 23), "two parts": payload(2, 2 * MIB + 1), "large": payload(3, 4 * MIB + 1)}
    keys, names = blocks.keys(prefix, data), [prefix + name for name in data]
    assert all(blocks.store(names, data.values()).wait().ok)
    assert all(blocks.lookup(keys).wait().ok)

    buffers = [bytearray(len(it)) for it in data.values()]
    assert all(blocks.load([names[0], *keys[1:]], buffers).wait().ok)
    assert buffers == list(data.values())
    blocks.unlock(names)
    assert blocks.locked == 0


@pytest.mark.parametrize("key_format", [1, 2])
def test_either_format_clears_a_group_in_both(clients: Clients, key_format: int) -> None:
    stored = [(it, it.keys(group, ["block"], group=group)) for it in clients.values() for group in "ab"]
    for blocks, keys in stored:
        assert blocks.store(keys, [b"bytes"]).wait().ok == [True]
    clients[key_format].clear("a")
    assert [blocks.lookup(keys).wait().ok for blocks, keys in stored] == [[False], [True]] * 2


def test_a_job_of_several_groups_is_refused(clients: Clients) -> None:
    for blocks in clients.values():
        [a], [b] = (blocks.keys("", ["block"], group=group) for group in "ab")
        assert blocks.lookup([a], group="a").wait().ok == [False]
        for keys, group in [([a, b], None), ([a], "b"), ([a, "name"], None), (["name", a], None)]:
            with pytest.raises(InvalidArgumentError, match="same group"):
                blocks.lookup(keys, group=group)

    # Its unlock could not name the same block.
    with pytest.raises(InvalidArgumentError, match="same group"):
        clients[2].lookup(["name"], group="a")
