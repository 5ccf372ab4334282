#!/usr/bin/env bash
# Tests the callback in the latest release of LiteLLM's proxy, and the SDKs, with real vLLM and the node PREFIXD_BINARY (default:
# target/debug/prefixd). LITELLM and VLLM_PYTHON name programs that are already installed. The arguments are those of pytest.
set -euo pipefail
cd "$(dirname "$0")"
PREFIXD_BINARY=$(realpath "${PREFIXD_BINARY:-../../target/debug/prefixd}")
folder=$(cd ../.. && pwd)/target/clients
python=$folder/python/bin/python
if [ -z "${LITELLM:-}" ]; then
    PYTHON_VERSION=3.15 ./install.sh python '.[test]'
    # LiteLLM's container image has the oldest Python that the package supports.
    rm -rf "$folder/litellm"
    PYTHON_VERSION=3.13 ./install.sh litellm '.[litellm]' 'litellm[proxy]'
    LITELLM=$folder/litellm/bin/litellm
fi
if [ -z "${VLLM_PYTHON:-}" ]; then
    ../../tests/engines/install.sh --vllm
    VLLM_PYTHON=$folder/../engines/vllm/bin/python
fi
export PREFIXD_BINARY LITELLM VLLM_PYTHON
# Otherwise each worker of LiteLLM compiles all modules again.
unset PYTHONDONTWRITEBYTECODE

# These programs contact the internet, so they get a network with only loopback. The name imitates a headless Service.
printf '127.0.0.1 localhost\n127.0.0.2 pods.test\n127.0.0.3 pods.test\n' >"$folder/hosts"
# shellcheck disable=SC2016 # The inner shell expands its arguments.
exec unshare --map-root-user --net --pid --mount-proc --kill-child \
    bash -c 'ip link set lo up && mount --bind "$0" /etc/hosts && "$@"' "$folder/hosts" \
    "$python" -m pytest -p no:cacheprovider tests/real_programs.py "$@"
