#!/usr/bin/env bash
# Runs an engine that install.sh has installed, on one core and on loopback. The model is named "model".
# Usage: start.sh sglang|llamacpp|ollama PORT DATA_FOLDER [FLAG...]
# The flags here only make the engine run on a small machine. None of them enables metrics or events.
set -euo pipefail
name=$1 port=$2 data=$(realpath -m "$3")
shift 3
cd "$(dirname "$0")/../.."
folder=$PWD/target/engines/$name
mkdir -p "$data"
export OMP_NUM_THREADS=1 MKL_NUM_THREADS=1

case $name in
    sglang)
        # Without compiled files, each start compiles the modules again.
        unset PYTHONDONTWRITEBYTECODE
        export SGLANG_USE_CPU_ENGINE=1 HF_HUB_OFFLINE=1 TORCHDYNAMO_DISABLE=1
        # Without these variables, torch listens on all addresses.
        export GLOO_SOCKET_IFNAME=lo SGLANG_HOST_IP=127.0.0.1 SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE=file://$data/torch-$$
        exec "$folder/bin/python" -W ignore tests/engines/sglang_on_cpu.py --model-path "$folder/model" \
            --served-model-name model --host 127.0.0.1 --port "$port" --device cpu --dtype float32 \
            --attention-backend torch_native --sampling-backend pytorch --grammar-backend none \
            --disable-overlap-schedule --max-total-tokens 32768 --max-running-requests 8 --sleep-on-idle "$@"
        ;;
    llamacpp)
        exec "$folder/conda/bin/llama-server" --model "$folder/model/model.gguf" --alias model --host 127.0.0.1 \
            --port "$port" --offline --threads 1 --poll 0 "$@"
        ;;
    ollama)
        # Only the debug log has the cached tokens.
        export HOME=$data OLLAMA_HOST=127.0.0.1:$port OLLAMA_NO_CLOUD=1 OLLAMA_DEBUG=1
        {
            curl --silent --output /dev/null --retry 60 --retry-delay 1 --retry-connrefused "http://$OLLAMA_HOST/"
            "$folder/conda/bin/ollama" create model --file "$folder/model/Modelfile"
        } &
        exec "$folder/conda/bin/ollama" serve "$@"
        ;;
    *) echo "$0: no such engine: $name" >&2; exit 2 ;;
esac
