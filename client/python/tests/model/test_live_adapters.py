"""Real vLLM servers follow PEFT's adapters, tags and pins. `tools/test-python --model` runs these tests."""

import json
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from functools import cached_property
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

import quarry_store
from quarry_store import Client, Version, Weights
from server_process import ExitedError
from support import code_blocks, eventually
from test_vllm_line import LINE, prompt
from vllm_models import write_even_heads
from vllm_server import HOST, Server, serve
from weights import download

pytestmark = pytest.mark.timeout(3600)

ONE_ADAPTER, _, CANARY_AND_RELEASE = code_blocks("docs/use/adapters.md", "sh")
ROUNDING = 2e-3
LAYERS = "base_model.model.model.layers"
LAYER = f"{LAYERS}.0"
_steps = count(1)


@dataclass
class Rig:
    folder: Path
    cluster: Path
    client: Client

    @cached_property
    def tuned(self) -> Weights:
        return self.client.weights("models", "tuned")

    def base(self) -> Any:
        return AutoModelForCausalLM.from_pretrained(self.folder / "base", dtype=torch.float32)

    def train(self, **settings: Any) -> Any:
        """A new random adapter. Its scale is not 1, which vLLM applies in place."""
        settings = {"r": 8, "lora_alpha": 4, "target_modules": "all-linear", "init_lora_weights": False} | settings
        return get_peft_model(self.base(), LoraConfig(**settings)).eval()

    def publish(self, model: Any, servers: int = 0) -> Version:
        version = self.tuned.publish(model, step=next(_steps), adapter=True)
        self.tuned.wait_until_served(servers=servers, timeout=120)
        return version

    def publish_edited(self, edit: Callable[[dict[str, Any], dict[str, Any]], object]) -> Version:
        """`edit` changes the tensors and the configuration of a good adapter."""
        step = next(_steps)
        self.train().save_pretrained(folder := self.folder / str(step))
        file, config_file = folder / "adapter_model.safetensors", folder / "adapter_config.json"
        tensors, config = (
            {name: it.clone() for name, it in load_file(file).items()},
            json.loads(config_file.read_text()),
        )
        edit(tensors, config)
        save_file(tensors, file)
        config_file.write_text(json.dumps(config))
        self.run("import", "--adapter", str(folder), "quarry://models/tuned", f"--step={step}", "--force")
        return self.tuned.versions()[-1]

    def run(self, *arguments: str) -> None:
        environment = os.environ | {"QUARRY_CLUSTER": str(self.cluster)}
        subprocess.run(["quarry", "weights", *arguments], env=environment, check=True, timeout=120)

    def serve(
        self, command: str, *flags: str, kv: Mapping[str, Any] | None = None, has_plugin: bool = True
    ) -> AbstractContextManager[Server]:
        """Runs a command of the guide."""
        variable, _, _, _, *documented = shlex.split(command.replace("\\\n", ""))
        environment = {"QUARRY_CLUSTER": str(self.cluster), "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}
        environment |= dict([variable.split("=")]) if has_plugin else {}
        return serve(self.folder / "base", kv, *documented, *flags, environment=environment)


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    write_even_heads(download(offline=True), tmp_path / "base")
    with quarry_store.up(memory="2GiB") as cluster, cluster.connect(timeout=60) as client:
        client.create_namespace("kv")
        client.create_namespace("models", memory=True, quota_bytes=1200 << 20)
        yield Rig(tmp_path, cluster.file, client)


def loader(**settings: object) -> list[str]:
    return ["--load-format", "quarry", "--model-loader-extra-config", json.dumps(settings)]


def body(name: str, tokens: list[int], **fields: object) -> dict[str, object]:
    sampling = {"max_tokens": 8, "temperature": 0, "logprobs": 0, "ignore_eos": True}
    return (
        {"model": name, "prompt": tokens, "return_token_ids": True, "return_weight_versions": True} | sampling | fields
    )


def distance(model: Any, tokens: list[int], choices: list[Any]) -> float:
    """How far the log probabilities in the parts of an answer are from the trainer's."""
    generated = [token for it in choices for token in it["token_ids"]]
    found = torch.tensor([value for it in choices for value in it["logprobs"]["token_logprobs"]])
    with torch.inference_mode():
        table = model(torch.tensor([tokens + generated])).logits[0, len(tokens) - 1 : -1].log_softmax(-1)
    return float((table[range(len(generated)), generated] - found).abs().max())


def assert_serves(server: Server, name: str, version: Version, model: Any, tokens: list[int] | None = None) -> int:
    """Returns the number of cached tokens."""
    tokens = tokens or prompt("short", 20)
    reply = json.loads(server.request("POST", "/v1/completions", body(name, tokens)))
    assert reply["model"] == f"{name}@{version.id}"
    assert [it["version"] for it in reply["choices"][0]["weight_versions"]] == [version.id]
    assert distance(model, tokens, reply["choices"]) < ROUNDING
    return int((reply["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0))


def stream(server: Server, request: Mapping[str, object]) -> Iterator[Any]:
    with closing(HTTPConnection(HOST, server.port, timeout=server.timeout)) as connection:
        connection.request("POST", "/v1/completions", json.dumps(request), {"Content-Type": "application/json"})
        yield from (json.loads(it.removeprefix(b"data: ")) for it in connection.getresponse() if b"{" in it)


def loaded_adapters(server: Server) -> int:
    reply = json.loads(server.request("POST", "/collective_rpc", {"method": "list_loras"}))
    return len(re.findall(r"\d+", str(reply["results"][0])))


def terminate(server: Server, *models: Weights) -> None:
    """An entry that the server leaves behind would last for 15 s."""
    assert all(it.servers() for it in models)
    os.kill(int(re.findall(r"Started server process \[(\d+)", server.log.read_text())[0]), signal.SIGTERM)
    eventually(lambda: not any(it.servers() for it in models), 10)


def running_requests(server: Server) -> float:
    return float(re.findall(r"\nvllm:num_requests_running\S* (\S+)", server.request("GET", "/metrics").decode())[0])


def test_a_long_request_ends_on_its_version_while_new_ones_get_the_next(rig: Rig) -> None:
    old, tokens = rig.train(), prompt("long", 20)
    first = rig.publish(old)
    with rig.serve(ONE_ADAPTER) as server:
        assert_serves(server, "tuned", first, old)
        chunks = stream(server, body("tuned", tokens, stream=True, max_tokens=2000))
        long = [next(chunks)]
        for rank in 8, 16, 4:
            new = rig.train(r=rank, use_rslora=rank == 4)
            version = rig.publish(new, servers=1)
            assert_serves(server, "tuned", version, new)
        # This reads the gauge after the short requests have ended.
        eventually(lambda: running_requests(server) == 1)

        long += chunks
        assert {it["model"] for it in long} == {f"tuned@{first.id}"}
        assert long[-1]["choices"][0]["weight_versions"] == [{"version": first.id, "start": 0, "end": 2000}]
        choices = [it["choices"][0] for it in long]
        assert distance(old, tokens, choices) < 10 * ROUNDING < 1 < distance(new, tokens, choices)
        eventually(lambda: loaded_adapters(server) == 1)

        chat = {"model": "tuned", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2}
        assert json.loads(server.request("POST", "/v1/chat/completions", chat))["model"] == f"tuned@{version.id}"
        for route in "load", "unload":
            change = {"lora_name": "tuned", "lora_path": str(rig.folder), "load_inplace": True}
            with pytest.raises(AssertionError, match="follows Quarry"):
                server.request("POST", f"/v1/{route}_lora_adapter", change)
        terminate(server, rig.tuned)


def unfit_versions(rig: Rig) -> Iterator[tuple[str, Version]]:
    """Publishes one after the other, and yields each with a pattern of its refusal."""

    def moved(target: str) -> Version:
        names = {f"{LAYER}.mlp.up_proj.lora_{it}.weight": f"{LAYERS}.{target}.lora_{it}.weight" for it in "AB"}
        return rig.publish_edited(lambda tensors, _: tensors.update({names[it]: tensors.pop(it) for it in names}))

    def cut(name: str, rows: int | None, columns: int | None) -> Version:
        name = f"{LAYER}.{name}.weight"
        return rig.publish_edited(lambda tensors, _: tensors.update({name: tensors[name][:rows, :columns].clone()}))

    yield "rank 32 is greater than max_lora_rank 16", rig.publish(rig.train(r=32))
    yield "DoRA", rig.publish(rig.train(use_dora=True))
    yield "modules_to_save", rig.publish(rig.train(modules_to_save=["norm"]))
    yield "would ignore .*layers.9.mlp.up_proj", moved("9.mlp.up_proj")
    yield "would ignore .*layers.0.self_attn.up_proj", moved("0.self_attn.up_proj")
    yield "lacks the modules .*side_proj", moved("0.mlp.side_proj")
    yield r"k_proj are \(8, 128\) and \(64, 8\)", cut("self_attn.k_proj.lora_B", 64, None)
    yield r"down_proj are \(8, 64\)", cut("mlp.down_proj.lora_A", None, 64)
    yield r"need \(4, ", rig.publish_edited(lambda _, config: config.update(r=4))
    # The imports above have fenced the rig's own client.
    with quarry_store.connect(str(rig.cluster)) as client:
        plain = client.weights("models", "tuned").publish({"w": torch.ones(1)}, step=next(_steps), force=True)
    yield "not an adapter", plain


def test_a_pipeline_takes_an_adapter_only_if_each_tensor_has_a_layer_in_some_stage(rig: Rig) -> None:
    good = rig.train()
    version = rig.publish(good)
    with rig.serve(ONE_ADAPTER, "--pipeline-parallel-size", "2") as server:
        with pytest.raises(quarry_store.RefusedError, match="--enable-lora-embedding-modules"):
            rig.publish(rig.train(target_modules=["embed_tokens", "q_proj"]), servers=1)
        assert_serves(server, "tuned", version, good)


def test_servers_share_the_kv_of_a_version_and_follow_tags_over_a_base_from_quarry(rig: Rig) -> None:
    policy, tokens = rig.client.weights("models", "policy"), prompt("shared", 300)
    base = policy.publish(rig.base(), step=0)
    policy.tag(base, "prod")
    rig.run("cp", "quarry://models/policy@prod", "quarry://models/copy")
    released = rig.train()
    release = rig.publish(released)
    rig.tuned.tag(release, "prod")

    flags = "--enable-lora-embedding-modules", "--tensor-parallel-size"
    following = *loader(weights="quarry://models/policy@prod"), *flags, "2"
    fixed = *loader(weights="quarry://models/copy", follow=False), *flags, "1"
    with (
        rig.serve(CANARY_AND_RELEASE, *following, kv=LINE) as two,
        rig.serve(CANARY_AND_RELEASE, *fixed, kv=LINE) as one,
    ):
        for targets in "all-linear", ["embed_tokens", "lm_head", "v_proj"]:
            model = rig.train(target_modules=targets)
            version = rig.publish(model, servers=2)
            stored = one.counted("blocks_succeeded", 'kind="store"')
            assert assert_serves(one, "canary", version, model, tokens) == 0
            eventually(lambda: one.counted("blocks_succeeded", 'kind="store"') >= stored + 4)  # noqa: B023
            assert assert_serves(two, "canary", version, model, tokens) == 256
            assert_serves(two, "prod", release, released)

        model.get_input_embeddings().base_layer.weight.data[-1] += 1
        with pytest.raises(quarry_store.RefusedError, match=r"embed_tokens\.base_layer\.weight differs"):
            rig.tuned.wait_until_served(rig.publish(model), servers=2, timeout=120)
        model = rig.train()
        version = rig.publish(model, servers=2)
        rig.tuned.tag(version, "prod")
        rig.client.weights("models", "tuned@prod").wait_until_served(servers=2, timeout=120)
        assert_serves(two, "prod", version, model)

        before, changed = rig.base(), rig.base()
        for parameter in changed.parameters():
            parameter.data += 0.02 * torch.randn_like(parameter)
        newer = policy.publish(changed, step=1)
        rig.client.weights("models", "copy").publish(changed, step=1)
        for name in "policy", "copy":
            assert [it.version for it in rig.client.weights("models", name).servers()] == [base.id]
        policy.tag(newer, "prod")
        rig.client.weights("models", "policy@prod").wait_until_served(servers=1, timeout=120)
        adapter = {name: it for name, it in model.state_dict().items() if "lora_" in name}
        for server, weights in (one, before), (two, changed):
            expected = get_peft_model(weights, model.peft_config["default"]).eval()
            expected.load_state_dict(adapter, strict=False)
            assert_serves(server, "prod", version, expected, tokens)

        for cause, unfit in unfit_versions(rig):
            with pytest.raises(quarry_store.RefusedError, match=cause):
                rig.tuned.wait_until_served(unfit, servers=2, timeout=120)
            assert_serves(two, "canary", version, expected)
        eventually(lambda: loaded_adapters(two) == 2)

        # Adapters from a folder evict the version, and vLLM then loads it again.
        released.save_pretrained(folder := rig.folder / "released")
        for name in "abcd":
            two.request("POST", "/v1/load_lora_adapter", {"lora_name": name, "lora_path": str(folder)})
        assert_serves(two, "prod", version, expected)
        terminate(two, policy)


def test_a_pinned_server_is_listed_without_the_plugin(rig: Rig) -> None:
    policy = rig.client.weights("models", "policy")
    pinned = policy.publish(rig.base(), step=0)
    policy.publish(rig.base(), step=1)
    flags, environment = loader(weights="quarry://models/policy@0"), {"QUARRY_CLUSTER": str(rig.cluster)}
    with serve(rig.folder / "base", None, *flags, environment=environment) as server:
        eventually(lambda: [it.version for it in policy.servers()] == [pinned.id])
        terminate(server, policy)


@pytest.mark.parametrize(
    ("remedy", "flags", "has_plugin"),
    [("with VLLM_PLUGINS=quarry", [], False), ("set --max-loras to 2", ["--max-loras", "1"], True)],
    ids=["plugin", "slots"],
)
def test_a_server_that_cannot_follow_exits(rig: Rig, remedy: str, flags: list[str], has_plugin: bool) -> None:
    with pytest.raises(ExitedError, match=remedy), rig.serve(ONE_ADAPTER, *flags, has_plugin=has_plugin):
        pass
