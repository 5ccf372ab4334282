"""Runs vLLM's server with the given flags. The three changes only shorten its start."""

import multiprocessing

if __name__ == "__main__":
    import vllm.entrypoints.serve.dev.server_info.api_router as server_info
    import vllm.model_executor.models.registry as registry
    import vllm.v1.engine.utils as engine_utils
    from vllm.entrypoints.launchers.api_server.entry import main

    # The libraries are imported once instead of three times.
    registry._run_in_subprocess = lambda inspect: inspect()
    engine_utils.get_mp_context = lambda: multiprocessing.get_context("fork")
    # /server_info doesn't run pip.
    server_info._get_system_env_info_cached = dict
    main()
