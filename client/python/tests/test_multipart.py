"""Multipart uploads."""

import pickle

import pytest

import quarry_store as qs
from limited import fresh_name
from quarry_store import Client

# Each ends in its own CRC-32C, so both have the same one.
OLD, NEW = b"old" + bytes.fromhex("0401baff"), b"new" + bytes.fromhex("2efc43d7")


def test_a_pickled_upload_is_continued_and_completed_with_the_chosen_parts(client: Client) -> None:
    objects = client.create_objects(fresh_name())
    upload = objects.begin_multipart("run/model", content_type="text/plain")
    last, stale = upload.put_part(7, b"world"), upload.put_part(1, b"stale")
    first = pickle.loads(pickle.dumps(upload)).put_part(1, b"hello ")
    unused = upload.put_part(3, b"unused")
    assert objects.multipart("run/model", upload.version).parts() == [first, unused, last]
    [listed] = objects.list_multiparts("run/")
    assert (listed.key, listed.version, listed.parts, listed.size) == ("run/model", upload.version, 3, 17)

    with pytest.raises(qs.InvalidArgumentError, match="part 1 "):
        upload.complete([stale, last])
    stat = upload.complete([last, first], wait_for_origin=True)
    assert (stat.version, stat.state, stat.content_type) == (upload.version, "uploaded", "text/plain")
    assert objects.get("run/model") == b"hello world"
    assert (objects.list_multiparts(), upload.abort()) == ([], False)


def test_a_part_is_told_from_other_bytes_with_its_crc_and_may_be_repeated(client: Client) -> None:
    objects = client.create_objects(fresh_name())
    upload = objects.begin_multipart("model")
    old, new = (upload.put_part(1, data) for data in (OLD, NEW))
    assert old.crc32c == new.crc32c
    with pytest.raises(qs.InvalidArgumentError, match="part 1 "):
        upload.complete([pickle.loads(pickle.dumps(old))])
    number, size, crc32c = upload.put_part(1, NEW)
    upload.complete([new])
    assert objects.get("model") == NEW
    assert qs.Part(number, size, crc32c) == new


def test_an_aborted_upload_takes_no_part(client: Client) -> None:
    upload = client.create_objects(fresh_name()).begin_multipart("model")
    assert upload.abort()
    with pytest.raises(qs.ObjectNotFoundError, match="no such multipart upload"):
        upload.put_part(1, b"late")
