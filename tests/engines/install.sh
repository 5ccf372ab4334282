#!/usr/bin/env bash
# Installs an engine of tests/engines for CPUs into target/engines, with a tiny model. Does nothing if it is already there.
#
#   (no flag)    the mock engine of Dynamo, 230 MB
#   --vllm       6 GB
#   --sglang     5 GB; needs micromamba
#   --llamacpp   1 GB; needs micromamba
#   --ollama     150 MB; needs micromamba
set -euo pipefail
cd "$(dirname "$0")/../.."

conda_package=
case "${1-}" in
    "") name=mock packages=mock model_flags=() ;;
    --vllm) name=vllm packages=vllm model_flags=(--weights) ;;
    --sglang) name=sglang packages=sglang model_flags=(--text) ;;
    --llamacpp) name=llamacpp packages=gguf model_flags=(--text) conda_package='llama.cpp=9222=cpu*' ;;
    --ollama) name=ollama packages=gguf model_flags=(--text) conda_package='ollama=0.24.0=cpu*' ;;
    *) echo "usage: $0 [--vllm|--sglang|--llamacpp|--ollama]" >&2; exit 2 ;;
esac
folder=target/engines/$name
requirements=tests/engines/$packages-requirements.txt
inputs() { cat "$requirements" tests/engines/model.py; printf %s "$conda_package"; }
# A copy of what was installed, written last.
installed=$folder/installed.txt
cmp -s <(inputs) "$installed" && exit

rm -rf "$folder"
python=python3
if [ "$name" = sglang ]; then
    # SGLang has no build for later versions of Python.
    micromamba create --yes --quiet --prefix "$PWD/$folder/conda" --channel conda-forge python=3.13
    python=$folder/conda/bin/python
fi
"$python" -m venv "$folder"
pip_install() { "$folder/bin/pip" install --quiet --disable-pip-version-check --no-deps "$@"; }
if [ "$name" = sglang ]; then
    # uv unpacks the 5 GB in a fraction of pip's time.
    pip_install uv==0.14.1
    "$folder/bin/uv" pip install --quiet --python "$folder/bin/python" --no-deps --requirement "$requirements"
else
    pip_install --requirement "$requirements"
fi
if [ -n "$conda_package" ]; then
    micromamba create --yes --quiet --prefix "$PWD/$folder/conda" --channel conda-forge "$conda_package"
fi
"$folder/bin/python" tests/engines/model.py "$folder/model" "${model_flags[@]}"
inputs >"$installed"
