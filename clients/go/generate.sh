#!/usr/bin/env bash
# Writes the packages inferencecache, engine and gatewaypb from the .proto files. Needs Go and Python with venv.
set -euo pipefail
cd "$(dirname "$0")"

tools=$(mktemp -d)
trap 'rm -rf "$tools"' EXIT
GOBIN=$tools go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
GOBIN=$tools go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
python3 -m venv "$tools/python"
"$tools/python/bin/pip" install --quiet --disable-pip-version-check grpcio-tools==1.86.1

module=prefixd.invalid/client
options=module=$module,Mprefixd/engine/v1/engine.proto=$module/engine
options+=,Mprefixd/gateway/v1/gateway.proto=$module/gatewaypb
PATH=$tools:$PATH "$tools/python/bin/python" -m grpc_tools.protoc --proto_path=../../proto/proto \
    --go_out=. --go_opt="$options" --go-grpc_out=. --go-grpc_opt="$options" \
    inferencecache/v1alpha1/inferencecache.proto prefixd/engine/v1/engine.proto prefixd/gateway/v1/gateway.proto
