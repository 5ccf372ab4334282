//! Two real engines of each kind other than vLLM, behind one node that is only given their URLs.

mod client;
mod node;
mod pair;
mod real_llamacpp;
mod real_ollama;
mod real_sglang;
