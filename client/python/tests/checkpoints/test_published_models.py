"""A version is the model that was trained, or the call is refused. `long_published_models.py` has all cells."""

import importlib
import logging
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from transformers import PreTrainedConfig, PreTrainedModel

from quarry_store import Client, InvalidArgumentError, LocalCluster, Slice, Weights
from quarry_store._core import ranks as collectives
from quarry_store._weights.survey import Survey
from ranks import Group
from support import eventually

FP8 = torch.float8_e4m3fn


@pytest.fixture(scope="module")
def ranks() -> Iterator[Group]:
    with Group(2) as group:
        yield group


def call(function: str, *arguments: object) -> None:
    """Only the ranks import Transformers and PEFT, which takes seconds."""
    module, _, name = function.rpartition(".")
    getattr(importlib.import_module(module or "wrapped_models"), name)(*arguments)


@pytest.mark.parametrize(
    ("family", "setup"),
    [
        ("tied", "FSDP2"),
        ("tied", "FSDP1"),
        ("untied", "compiled DDP"),
        ("untied", "value head"),
        ("untied", "DoRA"),
        ("renamed experts", "own wrapper in FSDP2"),
        ("experts", "LoRA of experts in FSDP2"),
        ("interleaved experts", "tensor parallel"),
        ("multimodal experts", "LoRA with a trained head"),
    ],
)
def test_a_publish_equals_the_checkpoint_or_is_refused(ranks: Group, policy: Weights, family: str, setup: str) -> None:
    ranks.run(call, "check", policy, family, setup)


def test_a_cast_spares_what_the_model_keeps_in_float32(ranks: Group, policy: Weights) -> None:
    ranks.run(call, "check_cast", policy, "float32 router", torch.bfloat16)


def test_an_export_loads_with_the_published_type_and_equal_logits(
    ranks: Group, cluster: LocalCluster, models: str, policy: Weights, tmp_path: Path
) -> None:
    export = [
        "quarry",
        "weights",
        "export",
        f"quarry://{models}/policy",
        f"{tmp_path}/out",
        f"--cluster={cluster.file}",
    ]
    ranks.run(call, "check_export", policy, export, tmp_path / "out")


@pytest.mark.parametrize("setup", ["LoRA with a trained head in FSDP2", "DoRA in compiled DDP"])
def test_an_adapter_equals_that_of_save_pretrained_and_fills_another(ranks: Group, policy: Weights, setup: str) -> None:
    ranks.run(call, "adapted_models.check", policy, "tied", setup)


def test_a_version_has_little_more_than_its_adapter(ranks: Group, client: Client, models: str, policy: Weights) -> None:
    ranks.run(call, "adapted_models.publish_136_kib", policy)
    values = client.namespace(models)
    stored = sum(it.size for it in values.stat_many(values.list()) if it is not None)
    assert 136 << 10 == policy.versions()[0].size < stored < 170 << 10


def test_a_wrong_use_of_adapters_is_refused_and_fences_no_trainer(
    ranks: Group, cluster: LocalCluster, client: Client, models: str
) -> None:
    adapter, whole = client.weights(models, "adapter"), client.weights(models, "whole")
    with cluster.connect(timeout=60) as other:
        ranks.run(call, "adapted_models.check_refusals", other.weights(models, "adapter"), adapter, whole)


def test_a_configuration_that_is_not_json_is_left_out(policy: Weights, caplog: pytest.LogCaptureFixture) -> None:
    model = PreTrainedModel(PreTrainedConfig())
    model.layer, model.config.schedule = torch.nn.Linear(2, 2), object()
    for step in range(2):
        policy.publish(model, step=step)
    with policy.wait() as version:
        assert (version.step, version.files()) == (1, {})
    assert caplog.text.count("will lack config.json") == 1


def disagree(policy: Weights, other: Weights) -> None:
    rank, ones = dist.get_rank(), {"w": torch.ones(4)}
    calls: dict[str, dict[str, Any]] = {
        "step": {"step": -rank},
        "dtype": {"dtype": [None, torch.float16][rank]},
        "rewind": {"rewind": bool(rank)},
        "force": {"force": bool(rank)},
        "adapter": {"adapter": bool(rank)},
    }
    for field, options in calls.items():
        with pytest.raises(InvalidArgumentError, match=f"calls differ: {field} is"):
            policy.publish(ones, **{"step": 0} | options)
    with pytest.raises(InvalidArgumentError, match="calls differ: model is"):
        [policy, other][rank].publish(ones, step=0)
    with pytest.raises(InvalidArgumentError, match="calls differ: method is"):
        [policy.publish, policy.publish_async][rank](ones, step=0)

    # The second publish reuses the plan of the first.
    first = policy.publish(ones, step=0)
    with pytest.raises(InvalidArgumentError, match="ranks 0 and 1 both have 'w', but its elements differ"):
        policy.publish({"w": torch.eye(4)[rank]}, step=1, force=True)
    with pytest.raises(InvalidArgumentError, match="'w' is not finite"):
        policy.publish_async({"w": Slice(torch.full((2,), [0.0, math.nan][rank]), [2 * rank], [4])}, step=1)
    assert policy.versions() == [first]


def test_ranks_that_disagree_are_all_refused(ranks: Group, client: Client, models: str, policy: Weights) -> None:
    ranks.run(disagree, policy, client.weights(models, "other"))


def arrive(policy: Weights, log: Path) -> None:
    if dist.get_rank() == 0:
        logging.getLogger("quarry_store").addHandler(logging.FileHandler(log))
    else:
        eventually(lambda: "for the other ranks to publish step 3" in log.read_text())
    with patch.object(collectives, "_SILENT_SECONDS", 0.05):
        policy.publish({"w": torch.ones(1)}, step=3)


def test_a_rank_that_waits_for_others_says_so(ranks: Group, policy: Weights, tmp_path: Path) -> None:
    (log := tmp_path / "log").touch()
    ranks.run(arrive, policy, log)
    assert [it.step for it in policy.versions()] == [3]


def test_a_model_that_fits_the_servers_follows_an_accident_without_force(policy: Weights) -> None:
    served = policy.publish({"w": torch.ones(2)}, step=0)
    policy.publish({"w": torch.ones(3)}, step=1, force=True)
    with policy.report("server") as reporter:
        reporter.set(served)
        eventually(lambda: policy.servers()[0].version)
        with pytest.raises(InvalidArgumentError, match=f"servers of version {served.id} could not"):
            policy.publish({"w": torch.ones(4)}, step=2)
        assert policy.publish({"w": torch.ones(2)}, step=2).step == 2


def test_a_pinned_server_excuses_no_other_shape(client: Client, models: str, policy: Weights) -> None:
    pinned = policy.publish({"w": torch.ones(2)}, step=0)
    policy.publish({"w": torch.ones(3)}, step=1, force=True)
    with client.weights(models, "policy@0").report("server") as reporter:
        reporter.set(pinned)
        eventually(lambda: [it.version for it in policy.servers()] == [pinned.id])
        with pytest.raises(InvalidArgumentError, match="could not take this model"):
            policy.publish({"w": torch.ones(2)}, step=2)


def test_dtype_is_refused_if_nothing_shows_what_must_stay_in_float32(policy: Weights) -> None:
    class Custom(PreTrainedModel):
        def __init__(self, config: PreTrainedConfig, width: int) -> None:
            super().__init__(config)
            self.layer = torch.nn.Linear(width, width)

    model = Custom(PreTrainedConfig(), 4)
    with pytest.raises(InvalidArgumentError, match="cannot be built from its configuration alone"):
        policy.publish(model, step=0, dtype=torch.bfloat16)
    assert policy.publish(model.bfloat16(), step=0, dtype=torch.bfloat16).size == 40


@pytest.mark.parametrize("dtype", [torch.bool, FP8, torch.bfloat16, torch.float64], ids=str)
def test_a_checksum_depends_on_the_elements_and_their_order_but_not_on_their_memory(dtype: torch.dtype) -> None:
    matrix = torch.randn(96, 512).relu().to(dtype)
    equal = [matrix, matrix.T.contiguous().T, torch.cat([matrix.flatten()[:1], matrix.flatten()])[1:].view(96, 512)]
    others = [matrix.float().roll(1, 0), matrix.T, torch.zeros(96, 512), torch.full((96, 512), 2)]
    survey = Survey()
    for number, tensor in enumerate([*equal, *others]):
        survey.checksum(number, tensor.to(dtype))
    checksums = list(survey.finish().checksums.values())
    assert (len(set(checksums[: len(equal)])), len(set(checksums))) == (1, 1 + len(others))


@pytest.mark.parametrize(
    ("tensors", "dtype", "cause"),
    [
        ({"w": torch.tensor([1, math.nan])}, None, "'w' is not finite: it has NaN"),
        ({"w": torch.tensor([1, math.nan]).to(FP8)}, None, "it has NaN"),
        ({"w": torch.tensor([1, -math.inf])}, None, "it has an infinity"),
        ({"w": torch.tensor([1, -1e5])}, torch.float16, "100000, which is not finite in torch.float16"),
        ({"w": torch.empty(0)}, None, "the model is empty"),
        ({"w": torch.ones(3)}, None, r"could not take this model: .*w is \(3,\)"),
        ({"module.w": torch.ones(2)}, None, "could not take this model: .*pass the module"),
        ({"w": torch.ones(2).to(FP8)}, None, "quantization differs"),
    ],
)
def test_an_accident_becomes_the_current_version_only_by_force(
    policy: Weights, tensors: dict[str, torch.Tensor], dtype: Any, cause: str
) -> None:
    good = policy.publish({"w": torch.ones(2)}, step=0)
    with pytest.raises(InvalidArgumentError, match=f"{cause}.*force=True"):
        policy.publish(tensors, step=1, dtype=dtype)
    with pytest.raises(InvalidArgumentError, match=cause):
        policy.publish_async(tensors, step=1, dtype=dtype).result(60)
    assert policy.versions() == [good]
    forced = policy.publish(tensors, step=1, dtype=dtype, force=True)
    assert policy.versions() == [good, forced]


def test_a_refused_trainer_does_not_fence_the_running_one(cluster: LocalCluster, models: str, policy: Weights) -> None:
    policy.publish({"w": torch.ones(2)}, step=0)
    with cluster.connect(timeout=60) as other, pytest.raises(InvalidArgumentError, match="could not take"):
        other.weights(models, "policy").publish({"v": torch.ones(2)}, step=1)
    policy.publish({"w": torch.ones(2)}, step=1)


def test_a_restarted_trainer_replaces_a_lost_version(client: Client, models: str, policy: Weights) -> None:
    policy.publish({"w": torch.ones(2)}, step=0)
    values = client.namespace(models)
    for key in list(values.list()):
        values.delete(key)
    client.weights(models, "policy").publish({"w": torch.ones(2)}, step=0)


def test_a_head_and_draft_layers_may_come_and_go_but_no_other_layer(policy: Weights) -> None:
    def named(*names: str) -> dict[str, torch.Tensor]:
        return {f"{it}.weight": torch.ones(2) for it in ("model.embed_tokens", "model.layers.0.mlp", *names)}

    policy.publish(named("model.layers.1.mlp", "lm_head", "model.layers.2.mlp", "model.layers.2.eh_proj"), step=0)
    policy.publish(named("model.layers.1.mlp"), step=1)
    policy.publish(named("model.layers.1.mlp", "lm_head"), step=2)
    with pytest.raises(InvalidArgumentError, match=r"layers\.1\.mlp"):
        policy.publish(named("lm_head"), step=3)


def test_a_head_that_has_come_untied_is_refused(policy: Weights) -> None:
    model = torch.nn.ModuleDict({"embed_tokens": torch.nn.Embedding(2, 2), "lm_head": torch.nn.Linear(2, 2)})
    own, model.lm_head.weight = model.lm_head.weight, model.embed_tokens.weight
    policy.publish(model, step=0)
    model.lm_head.weight = own
    with pytest.raises(InvalidArgumentError, match=r"could not take this model: .*lm_head\.weight"):
        policy.publish(model, step=1)


def test_a_mask_may_be_infinite(policy: Weights) -> None:
    model = torch.nn.Linear(2, 2)
    model.register_buffer("mask", torch.tensor([0, -math.inf]))
    policy.publish(model, step=0, dtype=torch.bfloat16)


def test_a_read_never_separates_a_quantized_tensor_from_its_scale(policy: Weights) -> None:
    policy.publish({"weight": torch.full((2, 2), 3).to(FP8), "weight_scale": torch.tensor(0.5)}, step=0)
    wide, narrow, scale = torch.zeros(2, 2), torch.zeros(2, 2).to(FP8), torch.zeros(())
    with policy.wait() as version:
        for model in torch.nn.Linear(2, 2, bias=False), {"weight": wide}:
            with pytest.raises(InvalidArgumentError, match="without its scale 'weight_scale'"):
                version.read_into(model)
        with pytest.raises(InvalidArgumentError, match="would quantize it without a scale"):
            version.read_into({"weight_scale": scale.to(FP8)})
        version.read_into({"weight": narrow})
        version.read_into({"weight": wide, "weight_scale": scale})
    assert (wide * scale).tolist() == (narrow.float() * scale).tolist() == [[1.5, 1.5]] * 2


def test_a_tied_reader_refuses_a_version_that_is_not_tied(policy: Weights) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    policy.publish(model, step=0)
    model[1].weight = model[0].weight
    with policy.wait() as version, pytest.raises(InvalidArgumentError, match=r"'1\.weight' is tied"):
        version.read_into(model)
