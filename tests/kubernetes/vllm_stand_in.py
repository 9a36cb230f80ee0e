#!/usr/bin/python3
"""Takes the place of `vllm serve` in the example's pods. It has no cache of its own, so each hit comes from Quarry.

A token is a word, and a block's contents follow from the prompt up to its end.
"""

import hashlib
import json
import signal
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from quarry_store.blocks import BlockClient

BLOCK_TOKENS = 128
# Smaller transfers would not take the local path.
BLOCK_BYTES = 256 * 1024


def connect() -> BlockClient:
    config = json.loads(sys.argv[sys.argv.index("--kv-transfer-config") + 1])
    # The budget allows for unoptimised programs on a busy machine.
    return BlockClient.from_config({**config["kv_connector_extra_config"], "budget": 10}, others=["extra_wait"])


def prefill(tokens: list[str]) -> int:
    """Returns the number of tokens whose blocks were loaded intact."""
    keys = [" ".join(tokens[:end]) for end in range(BLOCK_TOKENS, len(tokens), BLOCK_TOKENS)]
    computed = [hashlib.shake_128(key.encode()).digest(BLOCK_BYTES) for key in keys]
    loaded = [bytearray(BLOCK_BYTES) for _ in keys]
    for job in (client.load(keys, loaded), client.store(keys, computed)):
        if error := job.wait().error:
            raise error
    return BLOCK_TOKENS * sum(block == expected for block, expected in zip(loaded, computed, strict=True))


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        connection = client.stats().connection
        self.reply({"local_bytes": connection.local_bytes if connection else 0})

    def do_POST(self) -> None:
        tokens = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["prompt"].split()
        usage = {"prompt_tokens": len(tokens), "prompt_tokens_details": {"cached_tokens": prefill(tokens)}}
        self.reply({"usage": usage})

    def reply(self, body: object) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


if __name__ == "__main__":
    # A container's first process ignores signals that it does not handle.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    client = connect()
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()
