//! Applies the settings file and the tokenizers to the running node, when they change and on SIGHUP.
//!
//! Everything that can fail comes before the first change, so a file is applied as a whole or not at all.
//! [`crate::config::reload`] decides which settings may change.

use crate::config::Config;
use crate::config::credentials::Credentials;
use crate::config::reload::Change;
use crate::config::sources::SettingsFile;
use crate::extension::Extension;
use crate::metrics::Metrics;
use crate::metrics::settings::SettingsStatus;
use crate::startup::host::IndexService;
use crate::startup::{local_models, telemetry};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prefixd_net::{FlagFile, error_chain};
use prefixd_raft::Node;
use prefixd_tokenizer::Tokenizers;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Time for which a changed file must stay the same before it is applied. Many editors truncate a file and then write.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// Maximum number of waits of [`SETTLE_TIME`]. A file that still changes is left to the next check.
const MAX_SETTLE_ROUNDS: usize = 10;

/// What caused a check of the settings file.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Trigger {
    /// The file is applied only if it has changed, or was rejected before.
    Timer,
    /// SIGHUP applies the file in any case.
    Hangup,
}

/// Keeps SIGHUP from ending this process from now on, and logs `message` for each. Must run in a Tokio runtime.
///
/// # Errors
/// The signal handler can't be installed.
pub fn catch_hangups(message: &'static str) -> io::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!("{message}");
        }
    });
    Ok(())
}

/// Watches the settings file, and holds the parts of the node that a reload changes.
pub(super) struct Reloader {
    /// The configuration in use.
    config: Arc<ArcSwap<Config>>,
    /// The content that was last applied or rejected; `None` without a readable file.
    last_content: Option<String>,
    node: Node,
    credentials: Arc<Credentials>,
    extension: Option<Arc<dyn Extension>>,
    status: Arc<Mutex<SettingsStatus>>,
}

impl Reloader {
    /// Starts the task, which runs until `stopping` is cancelled. Returns the configuration that it keeps current.
    pub(super) fn start(
        config: &Config,
        index: &IndexService,
        extension: Option<Arc<dyn Extension>>,
        metrics: &Metrics,
        stopping: &CancellationToken,
    ) -> io::Result<Arc<ArcSwap<Config>>> {
        let current = Arc::new(ArcSwap::from_pointee(config.clone()));
        let hangups = signal(SignalKind::hangup())?;
        let reloader = Self {
            config: Arc::clone(&current),
            last_content: config.file.as_ref().map(|file| file.initial_content.clone()),
            node: index.node.clone(),
            credentials: Arc::clone(&index.credentials),
            extension,
            status: Arc::clone(&metrics.settings),
        };
        tokio::spawn(stopping.clone().run_until_cancelled_owned(reloader.run(hangups)));
        let tokenizers =
            reload_tokenizers(Arc::clone(&index.tokenizers), Arc::clone(&current), signal(SignalKind::hangup())?);
        tokio::spawn(stopping.clone().run_until_cancelled_owned(tokenizers));
        Ok(current)
    }

    async fn run(mut self, mut hangups: Signal) {
        // Checks the files right away, because `hangups` misses a SIGHUP that arrived while the node was starting.
        self.reload_credentials().await;
        let mut trigger = Trigger::Timer;
        loop {
            let config = self.config.load_full();
            match config.file.clone() {
                Some(file) => self.reload_if_needed(file, trigger).await,
                None if trigger == Trigger::Hangup => tracing::info!("there is no settings file to reload (--config)"),
                None => {}
            }
            trigger = tokio::select! {
                Some(()) = hangups.recv() => Trigger::Hangup,
                () = tokio::time::sleep(config.settings.reload_interval) => Trigger::Timer,
            };
            if trigger == Trigger::Hangup {
                self.reload_credentials().await;
            }
        }
    }

    async fn reload_credentials(&self) {
        let credentials = Arc::clone(&self.credentials);
        if let Err(error) = spawn_blocking(move || credentials.reload_contents()).await {
            tracing::error!(%error, "could not reload keys and certificates");
        }
    }

    /// Applies the file if SIGHUP or an edit requests it, and records the result. A rejected file is retried at each
    /// check, because a file or an engine that it names may have appeared since.
    async fn reload_if_needed(&mut self, file: SettingsFile, trigger: Trigger) {
        let Some(read_result) = self.read_settled(&file).await else { return };
        let content = read_result.as_ref().ok().cloned();
        let is_requested = trigger == Trigger::Hangup || content != self.last_content;
        let was_rejected = self.status.lock().rejection.is_some();
        if !is_requested && !was_rejected {
            return;
        }
        self.last_content = content;
        let result = match read_result {
            Ok(content) => self.apply(file, content).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(change) => self.record_success(change),
            // An automatic retry that fails for the same reason isn't counted or logged again.
            Err(error) if !is_requested && self.is_same_rejection(&error) => {}
            Err(error) => self.record_rejection(&error),
        }
    }

    fn record_success(&self, change: Change) {
        let mut status = self.status.lock();
        status.applied_reloads += 1;
        status.rejection = None;
        status.needs_restart = change.needs_restart;
        status.overridden = change.overridden;
        tracing::info!(changed = change.applied.join(", "), "reloaded the settings file");
        for finding in status.findings() {
            tracing::warn!("{finding}");
        }
    }

    fn is_same_rejection(&self, error: &anyhow::Error) -> bool {
        self.status.lock().rejection == Some(error_chain(&**error))
    }

    fn record_rejection(&self, error: &anyhow::Error) {
        let mut status = self.status.lock();
        status.rejected_reloads += 1;
        status.rejection = Some(error_chain(&**error));
        for finding in status.findings() {
            tracing::error!("{finding}");
        }
    }

    /// Reads the file until two consecutive reads agree, and returns the last read. Returns `None` if the file keeps
    /// changing. It compares contents instead of modification times, because Kubernetes replaces symbolic links.
    async fn read_settled(&self, file: &SettingsFile) -> Option<anyhow::Result<String>> {
        // The last check counts as a read, so an unchanged file causes no wait.
        let mut previous = self.last_content.clone();
        for _ in 0..MAX_SETTLE_ROUNDS {
            let read_result = read(file).await;
            let content = read_result.as_ref().ok().cloned();
            if content == previous {
                return Some(read_result);
            }
            previous = content;
            tokio::time::sleep(SETTLE_TIME).await;
        }
        None
    }

    /// Validates `content` and loads the files that it names, then switches the node to the new settings.
    async fn apply(&self, file: SettingsFile, content: String) -> anyhow::Result<Change> {
        let old = self.config.load_full();
        let prepare = {
            let old = Arc::clone(&old);
            let credentials = Arc::clone(&self.credentials);
            move || {
                let change = Change::new(&old, &file, &content)?;
                let credential_updates = credentials.prepare_reload(&change.config)?;
                anyhow::Ok((change, credential_updates))
            }
        };
        let (change, credential_updates) = spawn_blocking(prepare).await??;
        let new = &change.config;
        let log_filter = telemetry::log_filter(&new.settings.log_level)?;
        if let Some(extension) = &self.extension {
            extension.prepare_reload(&old, new).await?;
        }

        // The file is accepted. From here on, only a panic can cause an error.
        for update in credential_updates {
            spawn_blocking(update).await?;
        }
        if new.settings.log_level != old.settings.log_level {
            telemetry::set_log_filter(log_filter);
        }
        self.node.set_wanted_members(&new.settings.members);
        self.config.store(Arc::new(new.clone()));
        if let Some(extension) = &self.extension {
            extension.apply_reload(&old, new).await;
        }
        Ok(change)
    }
}

/// Has a task of its own, because a tokenizer takes seconds to load.
async fn reload_tokenizers(tokenizers: Arc<Tokenizers>, config: Arc<ArcSwap<Config>>, mut hangups: Signal) {
    loop {
        let interval = config.load().settings.reload_interval;
        _ = tokio::time::timeout(interval, hangups.recv()).await;
        local_models::reload(Arc::clone(&tokenizers), config.load_full()).await;
    }
}

async fn read(file: &SettingsFile) -> anyhow::Result<String> {
    let file = FlagFile { flag: "config", path: file.path.clone() };
    let content = spawn_blocking(move || file.read()).await??;
    Ok(String::from_utf8(content.bytes).map_err(|_| content.file.error("not UTF-8"))?)
}
