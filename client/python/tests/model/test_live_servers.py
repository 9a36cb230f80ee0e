"""Real servers follow two FSDP ranks, with the guide's commands. `tools/test-python --model` runs these tests."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

import quarry_store
import server as sglang
from quarry_store import Version, Weights
from server_process import ExitedError, running
from support import code_blocks, eventually, frozen, nodes
from test_vllm_line import LINE, prompt
from vllm_models import write_even_heads, write_experts, write_gptq, write_tied
from vllm_server import ENVIRONMENT, Answer, Server, free_port, serve
from weights import download

pytestmark = pytest.mark.timeout(3600)

IMPORT, VLLM, SGLANG, CREDENTIALS, *_ = code_blocks("docs/use/weights.md", "sh")
HERE = Path(__file__).parent
ROUNDING = 1e-3
WRITERS = {"dense": write_even_heads, "experts": write_experts}


@dataclass
class Rig:
    folder: Path
    cluster: Path
    policy: Weights
    step: int = 0

    @property
    def environment(self) -> dict[str, str]:
        return {"QUARRY_CLUSTER": str(self.cluster), "QUARRY_CREDENTIALS": str(self.folder / "servers.pem")}

    def train(self, servers: int) -> Path:
        """Returns the folder with the step's checkpoint."""
        self.step += 1
        (self.folder / f"go-{self.step}").touch()
        eventually(lambda: self.policy.versions()[-1].step == self.step, 300)
        self.policy.wait_until_served(servers=servers, timeout=300)
        return self.folder / str(self.step)

    def vllm(self, *flags: str, has_kv: bool = True) -> AbstractContextManager[Server]:
        variable, _, _, _, *documented = shlex.split(VLLM.replace("\\\n", ""))
        environment = self.environment | dict([variable.split("=")]) | {"VLLM_SERVER_DEV_MODE": "0"}
        return serve(self.folder / "config", LINE if has_kv else None, *documented, *flags, environment=environment)


@contextmanager
def trainer(folder: Path, family: str) -> Iterator[Rig]:
    """Imports a small random model. The servers get a folder without weights, and may only read the namespace."""
    WRITERS[family](download(offline=True), folder / "base")
    shutil.copytree(folder / "base", folder / "config", ignore=shutil.ignore_patterns("*.safetensors"))
    with quarry_store.up(memory="2GiB") as cluster, cluster.connect() as client:
        environment = ENVIRONMENT | {"QUARRY_CLUSTER": str(cluster.file)}
        client.create_namespace("kv")
        commands = IMPORT[IMPORT.index("quarry namespace") :].replace("smollm2", "base")
        commands += CREDENTIALS.replace("reader --namespace models", "writer --namespace kv --namespace models:reader")
        subprocess.run(["sh", "-ec", commands], cwd=folder, env=os.environ | environment, check=True)
        launch = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
        command = [sys.executable, *launch, f"--master-port={free_port()}", str(HERE / "live_trainer.py"), str(folder)]
        with running(command, environment, "trainer ready"):
            yield Rig(folder, cluster.file, client.weights("models", "policy"))


def distance(checkpoint: Path, tokens: list[int], generated: list[int], log_probabilities: list[float]) -> float:
    """How far an answer is from a cold start of Transformers on a checkpoint."""
    model = AutoModelForCausalLM.from_pretrained(checkpoint, dtype=torch.float32)
    with torch.inference_mode():
        table = model(torch.tensor([tokens + generated])).logits[0, len(tokens) - 1 : -1].log_softmax(-1)
    return float((table[range(len(generated)), generated] - torch.tensor(log_probabilities)).abs().max())


def is_from(checkpoint: Path, tokens: list[int], answer: Answer) -> bool:
    return distance(checkpoint, tokens, answer.tokens or [], answer.log_probabilities) < ROUNDING


def ask(server: Server, tokens: list[int], **fields: object) -> Answer:
    return server.ask(tokens, return_token_ids=True, **fields)


def staged_mib(server: Server) -> float:
    return float(re.findall(r"Quarry (?:staged|read) ([\d.]+) MiB", server.log.read_text())[-1])


@pytest.mark.parametrize("family", WRITERS)
def test_vllm_servers_of_one_and_two_ranks_follow_and_share_the_kv_of_each_version(family: str, tmp_path: Path) -> None:
    tokens = prompt(family, 300)
    with trainer(tmp_path, family) as rig, ExitStack() as servers:
        one = servers.enter_context(rig.vllm())
        assert is_from(tmp_path / "base", tokens, ask(one, tokens))
        before = rig.train(servers=1)
        two = servers.enter_context(rig.vllm("--tensor-parallel-size", "2"))
        assert is_from(before, tokens, ask(two, tokens))

        for _ in range(2):
            checkpoint = rig.train(servers=2)
            stored = one.counted("blocks_succeeded", 'kind="store"')
            cold = ask(one, tokens)
            eventually(lambda: one.counted("blocks_succeeded", 'kind="store"') >= stored + 4)  # noqa: B023
            warm = ask(two, tokens)
            assert (cold.cached_tokens, warm.cached_tokens) == (0, 256)
            assert is_from(checkpoint, tokens, cold)
            assert is_from(checkpoint, tokens, warm)
            assert not is_from(before, tokens, cold)
            before = checkpoint
        assert staged_mib(two) < 0.52 * staged_mib(one)

        with serve(before, None) as stock:
            assert ask(stock, tokens).distance(cold) == 0


def test_requests_neither_fail_nor_mix_versions_even_if_preempted_and_wrong_ones_are_refused(tmp_path: Path) -> None:
    # Six answers do not fit into this cache together.
    flags = ["--num-gpu-blocks-override", "16", "--max-model-len", "256"]
    with trainer(tmp_path, "dense") as rig, rig.vllm(*flags) as server, ThreadPoolExecutor(6) as threads:
        answers: list[tuple[list[int], Answer]] = []

        def keep_asking(seed: int) -> None:
            while rig.step < 4:
                tokens = prompt((seed, len(answers)), 20)
                answers.append((tokens, ask(server, tokens, max_tokens=120)))

        clients = [threads.submit(keep_asking, seed) for seed in range(6)]
        try:
            checkpoints = [tmp_path / "base", *(rig.train(servers=1) for _ in range(4))]
        finally:
            rig.step = 4
        for client in clients:
            client.result()
        versions = [[it for it in checkpoints if is_from(it, *answer)] for answer in answers]
        assert all(len(it) == 1 for it in versions)
        assert len({it[0] for it in versions}) >= 3
        assert re.search(r"vllm:num_preemptions_total\S* [1-9]", server.request("GET", "/metrics").decode())

        good = rig.policy.versions()[-1]
        # The second one retires the served version, to which the server could then not go back.
        for step in 5, 6:
            wrong = rig.policy.publish({"model.norm.weight": torch.zeros(128)}, step=step, force=True)
        eventually(lambda: [it for it in rig.policy.servers() if it.version == good.id and wrong.id in it.error])
        assert is_from(checkpoints[-1], answers[0][0], ask(server, answers[0][0]))


def test_a_quantized_model_follows_by_slices_and_refuses_other_quantization(tmp_path: Path) -> None:
    tokens, flags = prompt("gptq", 20), ["--dtype", "bfloat16", "--tensor-parallel-size", "2"]
    for step in range(3):
        write_gptq(download(offline=True), tmp_path / str(step), seed=step)
    shutil.copytree(tmp_path / "0", tmp_path / "config", ignore=shutil.ignore_patterns("*.safetensors"))
    first, *updates = (load_file(tmp_path / f"{step}/model.safetensors") for step in range(3))
    with quarry_store.up(memory="2GiB") as cluster, cluster.connect() as client:
        commands = IMPORT[IMPORT.index("quarry namespace") :].replace("smollm2", "0") + CREDENTIALS
        environment = os.environ | {"QUARRY_CLUSTER": str(cluster.file)}
        subprocess.run(["sh", "-ec", commands], cwd=tmp_path, env=environment, check=True)
        rig = Rig(tmp_path, cluster.file, client.weights("models", "policy"))
        key = "model.layers.0.self_attn.k_proj"

        with rig.vllm(*flags, has_kv=False) as server:
            mib = []
            for step, update in enumerate(updates, 1):
                before = ask(server, tokens)
                rig.policy.publish(update, step=step)
                rig.policy.wait_until_served(servers=1, timeout=300)
                with serve(tmp_path / str(step), None, *flags) as stock:
                    assert ask(server, tokens).distance(ask(stock, tokens)) == 0 < ask(stock, tokens).distance(before)
                mib.append(staged_mib(server))
            assert mib[1] < 0.52 * mib[0]

            rig.policy.publish(first | {f"{key}.qweight": first[f"{key}.qweight"].float()}, step=3, force=True)
            eventually(lambda: [it for it in rig.policy.servers() if "quantization differs" in it.error])

        rig.policy.publish({name: it for name, it in first.items() if name != f"{key}.scales"}, step=4, force=True)
        with pytest.raises(ExitedError, match=f"{key}.qweight .* has no scale"), rig.vllm(*flags, has_kv=False):
            pass


def test_a_tied_model_follows_by_slices_waits_for_a_users_pause_and_reloads_without_its_version(tmp_path: Path) -> None:
    tokens = prompt("tied", 20)
    write_tied(download(offline=True), tmp_path / "config")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "config")
    files = load_file(tmp_path / "config/model.safetensors")
    with quarry_store.up(memory="1GiB") as cluster, cluster.connect() as client:
        client.create_namespace("models", memory=True, quota_bytes=512 << 20)
        policy = client.weights("models", "policy")
        policy.publish(files, step=0)

        def train(step: int) -> Version:
            for parameter in model.parameters():
                parameter.data += 0.02 * torch.randn_like(parameter)
            model.save_pretrained(tmp_path / str(step))
            return policy.publish(model, step=step)

        flags = "--load-format", "quarry", "--model-loader-extra-config", '{"weights": "quarry://models/policy"}'
        environment = {"QUARRY_CLUSTER": str(cluster.file), "VLLM_PLUGINS": "quarry"}
        with serve(tmp_path / "config", None, *flags, "--tensor-parallel-size", "2", environment=environment) as server:
            assert is_from(tmp_path / "config", tokens, ask(server, tokens))
            served = train(1)
            policy.wait_until_served(servers=1, timeout=300)
            assert is_from(tmp_path / "1", tokens, ask(server, tokens))
            assert staged_mib(server) < 0.52 * served.size / 2**20
            with frozen(nodes(cluster, "meta")):
                assert is_from(tmp_path / "1", tokens, ask(server, tokens))

            untied = policy.publish(files | {"lm_head.weight": 2 * files["lm_head.weight"]}, step=2)
            refusal = f"version {untied.id} is refused: lm_head.weight differs"
            eventually(lambda: policy.servers()[0].error.startswith(refusal), 120)
            policy.activate(served)
            eventually(lambda: not policy.servers()[0].error, 120)

            server.request("POST", "/pause")
            server.request("POST", "/collective_rpc", {"method": "reload_weights"})
            # A newer version that another server has served retires this one.
            with policy.report("other") as other:
                for step in range(3, 7):
                    newest = train(step)
                    other.set(newest)
                    policy.wait_until_served(servers=1, timeout=300)
            assert served not in policy.versions()
            assert json.loads(server.request("GET", "/is_paused"))["is_paused"]
            server.request("POST", "/collective_rpc", {"method": "reload_weights"})
            assert f"Quarry loaded version {newest.id}" in server.log.read_text()
            server.request("POST", "/resume")
            assert is_from(tmp_path / "6", tokens, ask(server, tokens))
            eventually(lambda: [it for it in policy.servers() if it.name != "other" and it.version == newest.id], 120)


def test_sglang_follows_and_keeps_its_kv_under_the_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = prompt("sglang", 300)
    with trainer(tmp_path, "dense") as rig:
        for name, value in (rig.environment | dict([SGLANG.split()[0].split("=")])).items():
            monkeypatch.setenv(name, value)
        with sglang.serve(tmp_path / "config", rig.cluster) as server:

            def loaded_tokens(checkpoint: Path) -> int:
                sampling = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}
                reply = server.post("/generate", input_ids=tokens, sampling_params=sampling, return_logprob=True)
                meta = json.loads(reply)["meta_info"]
                log_probabilities, generated, _ = zip(*meta["output_token_logprobs"], strict=True)
                assert distance(checkpoint, tokens, list(generated), list(log_probabilities)) < ROUNDING
                assert meta["weight_version"] == rig.policy.versions()[-1].id
                server.flush()
                return int((meta.get("cached_tokens_details") or {}).get("storage", 0))

            assert loaded_tokens(tmp_path / "base") == 0
            imported = rig.policy.versions()[-1]
            checkpoint = rig.train(servers=1)
            assert loaded_tokens(checkpoint) == 0 < loaded_tokens(checkpoint)
            server.post("/release_memory_occupation")
            rig.policy.activate(imported)
            with pytest.raises(quarry_store.DeadlineError):
                rig.policy.wait_until_served(servers=1, timeout=5)
            server.post("/resume_memory_occupation")
            rig.policy.wait_until_served(servers=1)
            assert loaded_tokens(tmp_path / "base") > 0
            # Only resumed memory may have other weights than its version's.
            causes = re.findall("summed the model's tensors (.*), in", server.log.read_text())
            assert set(causes) <= {"after its memory was resumed"}


def test_sglang_finishes_its_requests_with_one_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with trainer(tmp_path, "dense") as rig:
        for name, value in (rig.environment | dict([SGLANG.split()[0].split("=")])).items():
            monkeypatch.setenv(name, value)
        with sglang.serve(tmp_path / "config", rig.cluster) as server, ThreadPoolExecutor(3) as threads:
            answers: list[tuple[list[int], list[int], list[float]]] = []
            is_done = threading.Event()

            def keep_asking(seed: int) -> None:
                sampling = {"temperature": 0, "max_new_tokens": 120, "ignore_eos": True}
                while not is_done.is_set():
                    tokens = prompt((seed, len(answers)), 20)
                    reply = server.post("/generate", input_ids=tokens, sampling_params=sampling, return_logprob=True)
                    scores, generated, _ = zip(*json.loads(reply)["meta_info"]["output_token_logprobs"], strict=True)
                    answers.append((tokens, list(generated), list(scores)))

            clients = [threads.submit(keep_asking, seed) for seed in range(3)]
            try:
                checkpoints = [tmp_path / "base", *(rig.train(servers=1) for _ in range(3))]
            finally:
                is_done.set()
            for client in clients:
                client.result()
    assert {len(generated) for _, generated, _ in answers} == {120}
    versions = [[it for it in checkpoints if distance(it, *answer) < ROUNDING] for answer in answers]
    assert all(len(it) == 1 for it in versions)
    assert len({it[0] for it in versions}) >= 3


def test_sglang_follows_a_tag_and_not_the_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with trainer(tmp_path, "dense") as rig:
        for name, value in (rig.environment | {"QUARRY_WEIGHTS": "quarry://models/policy@prod"}).items():
            monkeypatch.setenv(name, value)
        imported = rig.policy.versions()[-1]
        rig.policy.tag(imported, "prod")
        rig.train(servers=0)
        trained = rig.policy.versions()[-1]
        with sglang.serve(tmp_path / "config", rig.cluster) as server:

            def answering_version() -> str:
                reply = server.post("/generate", input_ids=prompt("tag", 20), sampling_params={"max_new_tokens": 1})
                return str(json.loads(reply)["meta_info"]["weight_version"])

            assert answering_version() == imported.id
            rig.policy.tag(trained, "prod")
            eventually(lambda: [(it.version, it.follows) for it in rig.policy.servers()] == [(trained.id, "prod")], 120)
            assert answering_version() == trained.id
