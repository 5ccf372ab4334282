#!/usr/bin/env bash
# Starts a node, two simulated engines and LiteLLM's proxy, sends chats, and prints how many of their prompt tokens were cached.
# Needs curl, Python, and `pip install 'litellm[proxy]' ./clients/python`; LITELLM names the program.
source "$(dirname "$0")/../common.sh"
start_prefixd 19200

# Without a key, LiteLLM starts only with the first variable.
export LITELLM_DANGEROUSLY_PERMIT_WEAK_OR_UNSET_MASTER_KEY=true PREFIXD_SERVER=127.0.0.1:19200
start litellm "${LITELLM:-litellm}" --config examples/litellm/config.yaml --host 127.0.0.1 --port 19280
wait_until curl --fail http://127.0.0.1:19280/health/liveliness
send_chats http://127.0.0.1:19280
