#!/usr/bin/env bash
# Installs real hub clients, model loaders, a trainer, SGLang and vLLM, and runs them against a node. Needs micromamba, Node.js and root.
# Usage: scripts/test-engines.sh BIN_DIR [WORD...]     words select checks by their names, such as "loaders", "training" or "vllm"
set -euo pipefail
MOONCAKE_BIN=$(realpath -e "${1:?usage: $0 BIN_DIR [WORD...]}")
export MOONCAKE_BIN
cd "$(dirname "$0")/.."
. scripts/env.sh
programs=$mooncake_cache/engines

# install NAME PACKAGE...: creates a Python environment once.
install() {
    local prefix=$programs/$1
    [ "$(cat "$prefix/.complete" 2>/dev/null)" != "$*" ] || return 0
    rm -rf "$prefix"
    if [ "$1" = current ]; then
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge \
            'llama.cpp=9222=cpu*' pytorch-cpu=2.13.0 'torchvision=0.28.0=cpu*' python=3.12 pip
    else
        python3 -m venv "$prefix"
    fi
    "$prefix/bin/pip" install --quiet --retries 10 --root-user-action ignore "${@:2}"
    echo "$*" >"$prefix/.complete"
}

clients() {
    scripts/setup.sh python3-venv libssl-dev pkg-config
    install hub-0.23 huggingface_hub==0.23.5
    install hub-0.36 huggingface_hub==0.36.2
    install kserve kserve-storage==0.21.0
    install current huggingface_hub==2.10.0 transformers==5.27.1 sentence-transformers==6.3.0 gguf==0.19.0 \
        diffusers==0.43.0 peft==0.22.0 timm==1.0.32 onnx==1.24.0 onnxruntime==1.32.0
    js=chaos-tests/js
    [ $js/node_modules -nt $js/package-lock.json ] || npm ci --prefix $js --no-audit --no-fund
    crate=(--manifest-path chaos-tests/engines/hf-hub/Cargo.toml)
    cargo fmt "${crate[@]}" --check
    CARGO_TARGET_DIR=$programs/target cargo build --quiet --locked "${crate[@]}"
    "$programs/current/bin/python" -B chaos-tests/engines/run.py "$programs" "$@"
}

training() {
    . scripts/training-tools.sh
    isolated chaos-tests/engines/training.py "$programs" "$@"
}

# vLLM's own wheel, and beside it the last release whose prefix cache knows an adapter only by its name.
vllm() {
    local prefix=$programs/vllm packages=(pytorch-cpu=2.14.1 vllm==0.36.0 vllm==0.30.0 transformers==5.27.1 peft==0.22.0)
    local add=("$prefix/bin/uv" pip install --quiet --python "$prefix/bin/python" --only-binary :all:)
    scripts/setup.sh iproute2
    if [ "$(cat "$prefix/.complete" 2>/dev/null)" != "${packages[*]}" ]; then
        rm -rf "$prefix"
        micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge python=3.13 "${packages[0]}" uv
        "${add[@]}" --no-deps "${packages[1]}"
        "${add[@]}" --no-deps --target "$prefix/older" "${packages[2]}"
        # Its requirements from numba on are for CUDA.
        sed -n '/^Requires-Dist: numba/q; s/^Requires-Dist: //p' "$prefix"/lib/python3.13/site-packages/vllm-*.dist-info/METADATA |
            "${add[@]}" --requirement - "${packages[@]:3}"
        echo "${packages[*]}" >"$prefix/.complete"
    fi
    # The network has only loopback. Every process ends with the script, and so do the queues that vLLM leaves in /dev/shm.
    unshare --net --pid --mount-proc --kill-child sh -c 'ip link set lo up && mount -t tmpfs none /dev/shm && exec "$@"' sh \
        env -u http_proxy -u https_proxy -u HTTP_PROXY -u HTTPS_PROXY \
        "$prefix/bin/python" -B -u chaos-tests/engines/vllm_reloads.py "$programs" "$@"
}

shift
case " $* " in
"  ")
    clients
    training
    vllm
    ;;
*" training "*) training "$@" ;;
*" vllm "*) vllm "$@" ;;
*) clients "$@" ;;
esac
