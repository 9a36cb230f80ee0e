"""A bit flips in a data node's memory. A read to the device then uses the other copy, or fails."""

import pytest
import torch

from device_tensors import assert_equal, bytes_of, noise, zeros
from quarry_store import IntegrityError, LocalCluster
from support import damage, nodes

# Each value has 2 MiB, which is enough for the local path.
ELEMENTS = 1 << 19
# A reader chooses a copy for each value, so it almost certainly tries a damaged one.
VALUES = 8


@pytest.mark.usefixtures("path")
def test_altered_bytes_are_never_returned(own_cluster: LocalCluster, device: str) -> None:
    repairable = {f"one copy/{number}": noise(number, ELEMENTS, device=device) for number in range(VALUES)}
    lost = {"both copies": noise(VALUES, ELEMENTS, device=device)}
    # One search of a node's memory then finds all these tensors.
    marks = noise(100, 2, 8, device=device)
    for tensors, mark in zip((repairable, lost), marks, strict=True):
        for tensor in tensors.values():
            tensor[1000:1008] = mark

    with own_cluster.connect(timeout=60) as client:
        namespace = client.namespace("kv")
        namespace.put_many(repairable | lost)
        client.create_namespace("saved", memory=True, quota_bytes=128 << 20)
        good, bad = client.weights("saved", "one-copy"), client.weights("saved", "both-copies")
        good.publish(repairable, step=1)
        bad.publish(lost, step=1)
        damage(nodes(own_cluster, "data")[:1], bytes_of(marks[0]))
        damage(nodes(own_cluster, "data"), bytes_of(marks[1]))

        namespace.get_into_many(found := zeros(repairable))
        assert_equal(found, repairable)
        with good.wait(timeout=60) as version:
            version.read_into(found := zeros(repairable))
        assert_equal(found, repairable)

        with pytest.raises(IntegrityError):
            namespace.get_into("both copies", torch.zeros(ELEMENTS, device=device))
        with bad.wait(timeout=60) as version, pytest.raises(IntegrityError):
            version.read_into(zeros(lost))
        assert client.stats().damaged_copies >= 4
