# LiteLLM's proxy in front of two engines. The callback is part of the Python client: `pip install './clients/python[litellm]'`.
model_list:
  - model_name: simulated
    litellm_params: { model: hosted_vllm/simulated, api_base: "http://localhost:19210/v1", api_key: none }
    model_info: { prefixd: { engines: all } }
litellm_settings:
  callbacks: prefixd.litellm.router
