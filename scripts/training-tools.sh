# shellcheck shell=bash
# Source this in the checkout's root. It installs a Trainer and SGLang for the CPU, and sets MODEL to SmolLM2-135M.
scripts/setup.sh iproute2 nftables binutils patchelf python3-wheel
. scripts/env.sh
sglang=$mooncake_cache/engines/sglang
# Its own requirements are for CUDA.
requirements=(accelerate aiohttp anthropic apache-tvm-ffi==0.1.11 blake3 compressed-tensors==0.18.0 dill einops fastapi gguf
    IPython jsonschema meteorjson msgspec openai==2.8.0 openai-harmony==0.0.4 partial_json_parser peft==0.22.0 prometheus-client
    psutil pybase64 python-multipart pyzmq requests scipy sentencepiece setproctitle soundfile tiktoken transformers==5.19.0 triton
    uvicorn uvloop xgrammar==0.2.9 xxhash zstandard)
if [ "$(cat "$sglang/.complete" 2>/dev/null)" != "${requirements[*]}" ]; then
    rm -rf "$sglang"
    micromamba create --quiet --yes --prefix "$sglang" --channel conda-forge \
        python=3.12 pytorch-cpu=2.13.0 'torchvision=0.28.0=cpu*' pip uv libnuma
    "$sglang/bin/uv" pip install --quiet --python "$sglang/bin/python" --no-deps sglang==1.0.1
    "$sglang/bin/uv" pip install --quiet --python "$sglang/bin/python" --only-binary :all: "${requirements[@]}"
    # Its adapters ask for pinned memory, which needs a GPU.
    sed -i 's/pin_memory=True/pin_memory=False/; s/\.pin_memory()//' \
        "$sglang"/lib/python3.12/site-packages/sglang/srt/lora/{layers,backend/torch_backend}.py
    echo "${requirements[*]}" >"$sglang/.complete"
fi
MODEL=$(scripts/test-sources.sh snapshot HuggingFaceTB/SmolLM2-135M '*.json' '*.txt' model.safetensors)
export MODEL

# isolated SCRIPT ARGUMENT...: the network has no route out, and every process ends with the script.
isolated() {
    unshare --net --pid --mount-proc --kill-child env -u http_proxy -u https_proxy -u HTTP_PROXY -u HTTPS_PROXY \
        HF_HUB_OFFLINE=1 "$sglang/bin/python" -B -u "$@"
}
