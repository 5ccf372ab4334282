//! Inference engines: start, kill and ask them.

use crate::ports::reserve_addr;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::chats::Chat;
use rustix::process::{Pid, Signal, kill_process_group};

/// Name of the model in requests and in the index.
pub const MODEL: &str = "model";
/// Capacity of an engine's cache, unless a test wants another one.
pub const CACHE_TOKENS: usize = 5120;
/// Longest prompt with its answer.
const MAX_PROMPT_TOKENS: usize = 2048;
const MOCK_SPEEDUP: u32 = 1_000;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// Program that is tested.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Program {
    /// The mock engine of Dynamo.
    Mock,
    /// vLLM on the CPU.
    Vllm,
    /// SGLang on the CPU.
    Sglang,
    /// The server of llama.cpp.
    LlamaCpp,
    /// Ollama.
    Ollama,
}

impl Program {
    /// The program that PREFIXD_TEST_ENGINE names. It must be installed.
    pub fn installed() -> Self {
        let program = match std::env::var("PREFIXD_TEST_ENGINE").as_deref() {
            Err(_) | Ok("mock") => Self::Mock,
            Ok("vllm") => Self::Vllm,
            Ok(other) => panic!("PREFIXD_TEST_ENGINE is {other:?}, but must be mock or vllm"),
        };
        program.assert_installed();
        program
    }

    /// Fails with the command that installs the program, unless it is installed.
    pub fn assert_installed(self) {
        let flag = if self == Self::Mock { String::new() } else { format!(" --{}", self.name()) };
        assert!(self.folder().join("installed.txt").exists(), "run tests/engines/install.sh{flag} first");
    }

    /// Name in the scripts.
    fn name(self) -> &'static str {
        match self {
            Self::Mock => "mock",
            Self::Vllm => "vllm",
            Self::Sglang => "sglang",
            Self::LlamaCpp => "llamacpp",
            Self::Ollama => "ollama",
        }
    }

    /// Tokens of a block of the cache. vLLM needs multiples of 32 on the CPU.
    pub fn block_size(self) -> usize {
        match self {
            Self::Mock => 16,
            Self::Vllm => 32,
            Self::Sglang | Self::LlamaCpp | Self::Ollama => 1,
        }
    }

    /// Folder in which the program is installed.
    pub fn folder(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("target/engines").join(self.name())
    }

    /// Longest time from the start of the process to the first answer, on a busy machine.
    fn start_limit(self) -> Duration {
        match self {
            Self::Mock | Self::LlamaCpp | Self::Ollama => Duration::from_secs(90),
            Self::Vllm | Self::Sglang => Duration::from_secs(900),
        }
    }
}

/// One engine, running or not. It is killed when the value is dropped.
pub struct Engine {
    /// Replica id in the index.
    pub name: String,
    pub events_port: u16,
    pub replay_port: u16,
    /// Further flags of the next start.
    pub flags: Vec<String>,
    program: Program,
    cache_tokens: usize,
    /// How much faster the mock engine works than the machine that it simulates.
    mock_speedup: u32,
    port: u16,
    log: PathBuf,
    process: Option<Child>,
}

/// Answer to a chat request.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Prompt tokens that the engine found in its cache.
    pub cached_tokens: usize,
    pub text: String,
    pub time_to_first_token: Duration,
}

impl Engine {
    /// Describes an engine, which [`Engine::restart`] starts.
    pub fn new(program: Program, name: &str, folder: &Path) -> Self {
        let [port, events_port, replay_port] = std::array::from_fn(|_| reserve_addr().port());
        Self {
            name: name.to_owned(),
            events_port,
            replay_port,
            flags: Vec::new(),
            program,
            cache_tokens: CACHE_TOKENS,
            mock_speedup: MOCK_SPEEDUP,
            port,
            log: folder.join(format!("{name}.log")),
            process: None,
        }
    }

    /// Starts an engine, which writes its log into this folder.
    pub fn start(program: Program, name: &str, folder: &Path) -> Self {
        Self::start_with(program, name, folder, CACHE_TOKENS, MOCK_SPEEDUP)
    }

    /// Starts an engine with another cache, and another speed if it is the mock engine.
    pub fn start_with(program: Program, name: &str, folder: &Path, cache_tokens: usize, mock_speedup: u32) -> Self {
        let mut engine = Self::new(program, name, folder);
        engine.cache_tokens = cache_tokens;
        engine.mock_speedup = mock_speedup;
        engine.restart();
        engine
    }

    /// Starts the process again, with the same ports. It must have been killed.
    pub fn restart(&mut self) {
        assert!(self.process.is_none(), "{} still runs", self.name);
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let mut command = self.command();
        // The mock engine ends when its standard input is closed.
        command.stdin(Stdio::piped()).stdout(log.try_clone().unwrap()).stderr(log);
        // vLLM consists of several processes.
        self.process = Some(command.process_group(0).spawn().unwrap());
    }

    fn command(&self) -> Command {
        let folder = self.program.folder();
        let block_size = self.program.block_size();
        let mut command = Command::new(folder.join("bin/python"));
        match self.program {
            Program::Sglang | Program::LlamaCpp | Program::Ollama => return self.script_command(),
            Program::Mock => {
                command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engines/mock_engine.py"));
                command.args(["--model-name", MODEL]).arg(format!("--blocks={}", self.cache_tokens / block_size));
                command.arg(format!("--events-port={}", self.events_port));
                command.arg(format!("--replay-port={}", self.replay_port));
                command.arg(format!("--speedup={}", self.mock_speedup));
            }
            Program::Vllm => {
                let events = json!({
                    "enable_kv_cache_events": true,
                    "endpoint": format!("tcp://*:{}", self.events_port),
                    "replay_endpoint": format!("tcp://*:{}", self.replay_port),
                });
                command.args(["-m", "vllm.entrypoints.openai.api_server", "--host=127.0.0.1"]);
                command.args(["--served-model-name", MODEL, "--enable-prompt-tokens-details"]);
                command.arg(format!("--max-model-len={MAX_PROMPT_TOKENS}")).arg("--gpu-memory-utilization=0.05");
                command.arg(format!("--num-gpu-blocks-override={}", self.cache_tokens / block_size));
                command.arg(format!("--kv-events-config={events}"));
                // Allows requests to reset the cache.
                command.env("VLLM_SERVER_DEV_MODE", "1");
                command.env("VLLM_NO_USAGE_STATS", "1").env("HF_HUB_OFFLINE", "1");
                // Without compiled files, each start compiles the modules again.
                command.env_remove("PYTHONDONTWRITEBYTECODE");
            }
        }
        command.arg("--model").arg(folder.join("model")).arg(format!("--port={}", self.port));
        command.arg(format!("--block-size={block_size}")).args(&self.flags);
        command
    }

    fn script_command(&self) -> Command {
        let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engines/start.sh"));
        command.arg(self.program.name()).arg(self.port.to_string()).arg(self.log.with_extension("data"));
        command.args(&self.flags);
        command
    }

    /// Port of the HTTP API.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// URL of the HTTP API.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port())
    }

    /// Waits until the engine has its model.
    pub async fn wait_ready(&mut self) {
        let began = Instant::now();
        while !self.is_ready().await {
            let exit = self.process.as_mut().unwrap().try_wait().unwrap();
            assert!(exit.is_none(), "{} ended by itself ({exit:?}):\n{}", self.name, self.log_tail());
            assert!(began.elapsed() < self.program.start_limit(), "{} doesn't start:\n{}", self.name, self.log_tail());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn is_ready(&self) -> bool {
        // These engines list their model before they can run it.
        if matches!(self.program, Program::Sglang | Program::LlamaCpp) {
            return get(format!("{}/health", self.url())).await.is_some();
        }
        get(format!("{}/v1/models", self.url())).await.is_some_and(|page| page.contains(MODEL))
    }

    /// Sends SIGKILL to all processes of the engine, and waits until the first one has ended.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let group = i32::try_from(process.id()).ok().and_then(Pid::from_raw).unwrap();
            kill_process_group(group, Signal::KILL).unwrap();
            process.wait().unwrap();
        }
    }

    /// Empties the cache. Returns false if the engine can't do that.
    pub async fn reset_cache(&self) -> bool {
        if self.program == Program::Mock {
            return false;
        }
        let url = format!("{}/reset_prefix_cache", self.url());
        tokio::task::spawn_blocking(move || ureq::post(&url).send_empty().unwrap()).await.unwrap();
        true
    }

    /// Sends a chat request and waits for the whole answer, which has exactly this number of tokens.
    pub async fn ask(&self, chat: &Chat, answer_tokens: usize) -> Answer {
        let answer = ask(&self.url(), chat, answer_tokens).await;
        answer.unwrap_or_else(|error| panic!("{}: {error}\n{}", self.name, self.log_tail()))
    }

    /// The whole log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned()
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        last_lines(&self.name, &self.log)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The last lines of a process's log, for the message of a failure.
pub fn last_lines(name: &str, log: &Path) -> String {
    let log = std::fs::read(log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    format!("--- {name}\n{}\n", lines[lines.len().saturating_sub(30)..].join("\n"))
}

/// Reads a page, if the server answers it with success.
pub async fn get(url: String) -> Option<String> {
    let request = move || ureq::get(&url).call().ok()?.body_mut().read_to_string().ok();
    tokio::task::spawn_blocking(request).await.unwrap()
}

/// End of Envoy's error for a response that breaks off while the picker reads its headers. Envoy doesn't repeat a request
/// whose response has begun.
const ENVOY_TRUNCATED_RESPONSE: &str = "reset reason: protocol error";

/// Failure of a chat request.
#[derive(Debug)]
pub enum ChatError {
    /// There was no answer.
    Refused(String),
    /// The answer ended too early.
    Interrupted(std::io::Error),
}

impl std::fmt::Display for ChatError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Refused(error) => write!(f, "no answer: {error}"),
            Self::Interrupted(error) => write!(f, "the answer ended too early: {error}"),
        }
    }
}

/// Sends a chat request to a URL and waits for the whole answer, which has exactly this number of tokens.
pub async fn ask(url: &str, chat: &Chat, answer_tokens: usize) -> Result<Answer, ChatError> {
    let url = url.to_owned();
    let messages = chat.messages();
    let (answer, prompt_tokens) =
        tokio::task::spawn_blocking(move || stream(&url, &[], &messages, answer_tokens)).await.unwrap()?;
    assert_eq!(prompt_tokens, chat.token_ids().len(), "the engine counts the prompt's tokens differently");
    Ok(answer)
}

/// Sends a request and reads the stream of its answer. Also returns the number of prompt tokens.
pub fn stream(
    url: &str,
    headers: &[(&str, &str)],
    messages: &Value,
    answer_tokens: usize,
) -> Result<(Answer, usize), ChatError> {
    let request = json!({
        "model": MODEL,
        "messages": messages,
        "max_tokens": answer_tokens,
        "ignore_eos": true,
        "stream": true,
        "stream_options": {"include_usage": true},
    });
    let url = format!("{url}/v1/chat/completions");
    let config = ureq::Agent::config_builder().timeout_global(Some(ANSWER_TIMEOUT)).http_status_as_error(false);
    let began = Instant::now();
    let mut post = config.build().new_agent().post(url).header("content-type", "application/json");
    for (name, value) in headers {
        post = post.header(*name, *value);
    }
    let response = post.send(request.to_string());
    let mut response = response.map_err(|error| ChatError::Refused(error.to_string()))?;
    if !response.status().is_success() {
        let text = response.body_mut().read_to_string().unwrap_or_default();
        let error = format!("{}: {text}", response.status());
        if text.ends_with(ENVOY_TRUNCATED_RESPONSE) {
            return Err(ChatError::Interrupted(std::io::Error::other(error)));
        }
        return Err(ChatError::Refused(error));
    }
    let mut answer = Answer { cached_tokens: 0, text: String::new(), time_to_first_token: Duration::ZERO };
    let (mut prompt_tokens, mut is_complete) = (0, false);
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line.map_err(ChatError::Interrupted)?;
        let Some(chunk) = line.strip_prefix("data: ") else { continue };
        if chunk == "[DONE]" {
            is_complete = true;
            continue;
        }
        let chunk: Value = serde_json::from_str(chunk).unwrap();
        if let Some(text) = chunk["choices"][0]["delta"]["content"].as_str().filter(|text| !text.is_empty()) {
            if answer.text.is_empty() {
                answer.time_to_first_token = began.elapsed();
            }
            answer.text.push_str(text);
        }
        let count = |value: &Value| usize::try_from(value.as_u64().unwrap_or(0)).unwrap();
        if chunk["usage"].is_object() {
            prompt_tokens = count(&chunk["usage"]["prompt_tokens"]);
            answer.cached_tokens = count(&chunk["usage"]["prompt_tokens_details"]["cached_tokens"]);
        }
    }
    match is_complete {
        true => Ok((answer, prompt_tokens)),
        false => Err(ChatError::Interrupted(ErrorKind::UnexpectedEof.into())),
    }
}
