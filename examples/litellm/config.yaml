# LiteLLM's proxy in front of two engines. The callback is part of the Python client: `pip install './clients/python[litellm]'`.
model_list:
  - model_name: simulated
    litellm_params: { model: openai/simulated, api_base: "http://localhost:19210/v1", api_key: none }
  - model_name: simulated
    litellm_params: { model: openai/simulated, api_base: "http://localhost:19220/v1", api_key: none }
litellm_settings:
  callbacks: prefixd.litellm.router
