# vLLM with Quarry's Python package. The build context is the folder with the release's wheel.
ARG BASE=docker.io/vllm/vllm-openai:v0.36.0
FROM ${BASE}

COPY quarry_store-*.whl /tmp/wheels/
RUN python3 -m pip install --no-index --find-links /tmp/wheels quarry-store
