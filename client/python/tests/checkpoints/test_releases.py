"""Tags, pins, exports and imports of live weights, compared with Transformers' own files."""

import json
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

from quarry_store import Client, DeadlineError, InvalidArgumentError, LocalCluster, Run, VersionNotFoundError
from quarry_store.dcp import QuarryWriter
from quarry_store.huggingface import QuarryCallback
from support import eventually
from test_live_weights import assert_equal, quarry, read, state


def test_a_handle_follows_its_tag_or_stays_with_its_step(client: Client, models: str) -> None:
    policy, prod, pinned = (client.weights(models, f"policy{it}") for it in ("", "@prod", "@1"))
    for waiting in prod, pinned:
        with pytest.raises(DeadlineError):
            waiting.wait(timeout=0)
    first = policy.publish({"w": torch.ones(2)}, step=1)
    policy.tag(1, "prod")
    assert pinned.wait().id == first.id
    second = policy.publish({"w": torch.zeros(2)}, step=1)
    with pytest.raises(InvalidArgumentError, match=f"{first.id}, {second.id}"):
        policy.open(1)
    assert pinned.wait().id == first.id

    _, _, last = (policy.publish({"w": torch.ones(2) * it}, step=it) for it in (2, 3, 4))
    assert policy.tags() == {"prod": first}
    assert_equal(read(prod.wait()), {"w": torch.ones(2)})
    assert policy.wait(after=2).id == policy.open(4).id == last.id
    with pytest.raises(VersionNotFoundError, match="step 2"):
        client.weights(models, "policy@2").wait()
    with pytest.raises(InvalidArgumentError, match="without @prod"):
        prod.publish({"w": torch.ones(2)}, step=5)

    with prod.report("production") as production:
        policy.tag(last, "prod")
        production.set(prod.wait(after=first))
        prod.wait_until_served(servers=1, timeout=30)
        assert [it.follows for it in policy.servers()] == ["prod"]
        with pytest.raises(DeadlineError, match="0 of 1"):
            policy.wait_until_served(4, servers=1, timeout=0)


def test_the_list_has_a_retired_version_that_a_reader_holds(cluster: LocalCluster, client: Client, models: str) -> None:
    def leftovers() -> list[tuple[str, str]]:
        listed = json.loads(quarry(cluster, "-o", "json", "weights", "ls", f"quarry://{models}").stdout)
        return [(it["version"], it["state"]) for it in listed[0]["leftovers"]]

    policy = client.weights(models, "policy")
    with policy.open(policy.publish(state(0), step=0)) as held:
        for step in 1, 2:
            policy.publish(state(step), step=step)
        assert leftovers() == [(held.id, "held")]
    eventually(lambda: leftovers() == [(held.id, "retired")] or None)


def test_a_saved_step_and_a_published_model_are_exported_as_transformers_loads_them(
    cluster: LocalCluster, client: Client, models: str, tmp_path: Path
) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2, "num_hidden_layers": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=50, tie_word_embeddings=True, **sizes))
    runs = client.create_objects(uuid.uuid4().hex, origin=None)
    model.save_pretrained(tmp_path / "checkpoint-7", max_shard_size="8KB")
    arguments = SimpleNamespace(output_dir=str(tmp_path), local_process_index=0)
    QuarryCallback(Run(runs, "sft")).on_save(arguments, SimpleNamespace(global_step=7), None)
    dcp.save(model.state_dict(), storage_writer=QuarryWriter(Run(runs, "dcp"), 7))

    def run_import(folder: str) -> str:
        return quarry(cluster, "weights", "import", f"quarry://{runs.name}/{folder}", f"quarry://{models}/sft").stderr

    assert "From a checkpoint of PyTorch" in run_import("dcp/step-7")
    assert "has no files" in run_import("sft/step-8")
    assert run_import("sft/step-7") == ""
    client.weights(models, "trained").publish(model, step=1)
    for name in "sft", "trained":
        assert quarry(cluster, "weights", "export", f"quarry://{models}/{name}", tmp_path / name).returncode == 0
        assert_equal(AutoModelForCausalLM.from_pretrained(tmp_path / name).state_dict(), model.state_dict())
