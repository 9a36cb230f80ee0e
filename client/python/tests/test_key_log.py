"""What a server's log says about its keys. The tests of each adapter check the names of its engine's settings."""

import hashlib
import json
import logging
import pickle
import re
import subprocess
from pathlib import Path

import pytest

from quarry_store._kv.identity import listing
from quarry_store._kv.identity.digest import Identity
from quarry_store._kv.identity.plain import NamedList, plain
from quarry_store._kv.identity.sharing import Sharing
from support import code_blocks

FILES = Sharing("files:" + "a" * 64)


@pytest.fixture(autouse=True)
def _capture_the_default_level(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "quarry_store.keys")


def test_the_settings_are_logged_once_and_the_weights_with_each_change(caplog: pytest.LogCaptureFixture) -> None:
    parts = {
        "v": (0, 36),
        "draft": None,
        "lora": {},
        "model": {"ignored files": ["*.bin"], "rope": {"type": "yarn"}},
        "chunks": {"groups": [{"tokens": 16}], "ranks": NamedList(tp=2, pp=1), "layout": "H"},
    }
    identity = Identity("here", parts)
    first, _, second = (identity.digest(FILES, version=it).hex()[:12] for it in (None, None, "7"))
    assert caplog.messages == [
        'Quarry, here: keys contain draft=null lora={} model.ignored_files=["*.bin"] model.rope.type="yarn" v=[0,36]',
        'Quarry, here: keys contain chunks.groups.0.tokens=16 chunks.layout="H" chunks.ranks.pp=1 chunks.ranks.tp=2',
        f'Quarry, here: sharing as {first}, with weights="files:aaaaaaaaaaaa"',
        f'Quarry, here: sharing as {second}, with weights="files:aaaaaaaaaaaa" version="7"',
    ]


def test_a_digest_keeps_its_released_form_with_secrets_and_without_the_names_in_a_list() -> None:
    # The ranks of vLLM's connector send their settings to the scheduler.
    parts = pickle.loads(pickle.dumps(plain({"ranks": NamedList(tp=2, pp=1), "api_key": "k"})))
    released = b'["files:1", {"api_key": "k", "ranks": [2, 1], "salt": "s"}]'
    assert Identity("here", parts).digest(Sharing("files:1"), salt="s") == hashlib.sha256(released).digest()
    assert listing.lines(parts)[0].endswith(" ranks.pp=1 ranks.tp=2")


def test_the_command_in_the_guide_prints_the_setting_that_differs(
    caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    digests = []
    for name, size in (("a", 16), ("b", 32)):
        caplog.clear()
        identity = Identity("namespace 'kv'", {"cache": {"block_size": size, "layout": "LBHNC"}})
        digests.append(identity.digest(FILES).hex()[:12])
        (tmp_path / f"{name}.log").write_text("".join(f"(EngineCore pid={size}) {it}\n" for it in caplog.messages))
    [command] = (it for it in code_blocks("docs/use/engines/README.md", "sh") if "a.log" in it)
    output = subprocess.run(["bash", "-c", command], cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    expected = {"< cache.block_size=16", "> cache.block_size=32", f"< {digests[0]},", f"> {digests[1]},"}
    assert set(re.findall("^[<>] .*", output, re.MULTILINE)) == expected


@pytest.mark.parametrize(
    ("setting", "word"),
    [
        ('{"s3_secret_access_key": "SECRET"}', 'it.s3_secret_access_key="#"'),
        ('{"s3_access_key_id": "SECRET"}', 'it.s3_access_key_id="#"'),
        ('{"hfToken": "SECRET"}', 'it.hfToken="#"'),
        ('{"credentials": {"user": "SECRET"}}', 'it.credentials="#"'),
        ('{"headers": ["SECRET"]}', 'it.headers="#"'),
        ('[[{"password": "SECRET"}]]', 'it=[[{"password":"#"}]]'),
        ('"s3://id:a/SECRET@bucket/model"', 'it="s3://#@bucket/model"'),
        ('"https://SECRET@host/model"', 'it="https://#@host/model"'),
        ('"https://host/model?sig=SECRET&v=1"', 'it="https://host/model?#"'),
        ('{"redis://:SECRET@host": 1}', 'it."redis://#@host"=1'),
        (r'"{\"threads\":8,\"api_key\":\"SECRET\"}"', r'it="{\"threads\":8,\"api_key\":#"'),
    ],
)
def test_a_secret_is_logged_only_as_a_hash(caplog: pytest.LogCaptureFixture, setting: str, word: str) -> None:
    caplog.set_level(logging.DEBUG, "quarry_store.keys")
    for secret in ("hunter1", "hunter2"):
        Identity("here", {"it": json.loads(setting.replace("SECRET", secret))})
    first, in_full, second, _ = caplog.messages
    assert "hunter" not in caplog.text
    assert "this configuration" in in_full
    assert first != second
    assert re.sub("#[0-9a-f]{6}", "#", first) == f"Quarry, here: keys contain {word}"


def test_settings_that_only_resemble_secrets_are_shown() -> None:
    settings = {"eos_token_id": 2, "experts_per_token": 8, "num_key_value_heads": 4, "use_auth": True}
    assert listing.words(settings | {"url": "quarry://models/policy@prod"}) == (
        'eos_token_id=2 experts_per_token=8 num_key_value_heads=4 use_auth=true url="quarry://models/policy@prod"'
    )


def test_the_lines_about_the_weights_have_no_secret(caplog: pytest.LogCaptureFixture) -> None:
    identity = Identity("here", {})
    identity.digest(Sharing("named:1"), salt="hunter2", location="[['s3://id:hunter2@bucket', None]]")
    identity.digest(Sharing("private:1", is_private=True, why_private="'s3://id:hunter2@bucket' is no folder."))
    shared, private = (re.sub("#[0-9a-f]{6}", "#", it) for it in caplog.messages)
    assert shared.endswith("""weights="named:1" salt="#" location="[['s3://#@bucket', None]]\"""")
    assert private.endswith("shares no blocks. 's3://#@bucket' is no folder.")


def test_control_characters_are_escaped(caplog: pytest.LogCaptureFixture) -> None:
    text = "a\n\x1b[2J\x7f\x85\u202e"
    identity = Identity("here", {"model": {text: text}})
    identity.digest(Sharing(text), version=text)
    identity.digest(Sharing("private:1", is_private=True, why_private=text))
    assert [it.isprintable() for it in caplog.messages] == [True] * 3
    assert caplog.messages[2].endswith(r"a\n\x1b[2J\x7f\x85\u202e")


def test_equal_layers_are_listed_once() -> None:
    layer = {f"option{it}": it for it in range(10)}
    [line] = listing.lines({"layers": [layer, layer, layer | {"option9": 0}]})
    assert re.findall(r"\S*option9=\S*", line) == ["layers.0.option9=9", "layers.2.option9=0"]
    assert ' layers.1={"option0":0,' in line


def test_large_values_are_cut_but_still_differ_and_displace_no_setting() -> None:
    def words(last: int) -> set[str]:
        numbers = [*range(1000), last]
        labels = {f"label{it}": it for it in numbers}
        layers = {str(layer): {f"option{it}": layer for it in range(10)} for layer in range(100)}
        model = {"labels": labels, "layers": layers, "list": numbers, "text": str(numbers), "rope": {"theta": 5}}
        return set(" ".join(listing.lines({"model": model})).replace(", ", ",").split())

    first, second = words(1000), words(1001)
    assert {it.partition("=")[0] for it in first - second} == {"model.labels", "model.list", "model.text"}
    assert "model.rope.theta=5" in first
    assert len(first) <= 256
    assert max(map(len, first)) <= 220
