//! Applies the settings file to the running node, when the file changes and on SIGHUP.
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
use crate::startup::telemetry;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prefixd_net::FlagFile;
use prefixd_raft::Node;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Time for which a changed file must stay the same before it is applied. Many editors truncate a file and then write.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// Maximum number of waits for that. A file that still changes is left to the next check.
const MAX_SETTLE_ROUNDS: usize = 10;

/// The text of the settings file, or the reason why it can't be read.
type Content = Result<String, String>;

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

/// The task that reloads, with the parts of the node that it changes.
pub(super) struct Reloader {
    /// The configuration in use.
    config: Arc<ArcSwap<Config>>,
    /// The content that was last applied or rejected.
    last_content: Option<Content>,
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
            last_content: config.file.as_ref().map(|file| Ok(file.first_content.clone())),
            node: index.node.clone(),
            credentials: Arc::clone(&index.credentials),
            extension,
            status: Arc::clone(&metrics.settings),
        };
        tokio::spawn(stopping.clone().run_until_cancelled_owned(reloader.run(hangups)));
        Ok(current)
    }

    async fn run(mut self, mut hangups: Signal) {
        // A signal may have arrived while the node was starting.
        self.reload_credentials().await;
        let mut is_requested = false;
        loop {
            let config = self.config.load_full();
            match config.file.clone() {
                Some(file) => self.check(file, is_requested).await,
                None if is_requested => tracing::info!("there is no settings file to reload (--config)"),
                None => {}
            }
            is_requested = tokio::select! {
                Some(()) = hangups.recv() => true,
                () = tokio::time::sleep(config.settings.reload_interval) => false,
            };
            if is_requested {
                self.reload_credentials().await;
            }
        }
    }

    async fn reload_credentials(&self) {
        let credentials = Arc::clone(&self.credentials);
        if let Err(error) = blocking(move || credentials.reload()).await {
            tracing::error!(error, "could not reload keys and certificates");
        }
    }

    /// Applies the file if it has changed or a reload is requested. A rejected file is tried at each check, because a
    /// file or an engine that it names may have appeared since.
    async fn check(&mut self, file: SettingsFile, is_requested: bool) {
        let Some(content) = self.read_settled(&file).await else { return };
        let is_new = is_requested || self.last_content.as_ref() != Some(&content);
        if !is_new && self.status.lock().error.is_none() {
            return;
        }
        self.last_content = Some(content.clone());
        let result = self.apply(file, content).await;
        let mut status = self.status.lock();
        match result {
            Ok(change) => {
                status.reloads += 1;
                status.error = None;
                status.needs_restart = change.needs_restart;
                status.overridden = change.overridden;
                tracing::info!(changed = change.applied.join(", "), "reloaded the settings file");
                for finding in status.findings() {
                    tracing::warn!("{finding}");
                }
            }
            Err(error) if is_new || status.error.as_ref() != Some(&error) => {
                status.failures += 1;
                status.error = Some(error);
                for finding in status.findings() {
                    tracing::error!("{finding}");
                }
            }
            Err(_) => {}
        }
    }

    /// Reads the file until two reads agree. Contents are compared, not times: Kubernetes replaces symbolic links.
    async fn read_settled(&self, file: &SettingsFile) -> Option<Content> {
        let mut previous = self.last_content.clone();
        for _ in 0..MAX_SETTLE_ROUNDS {
            let content = Some(read(file).await);
            if content == previous {
                return content;
            }
            previous = content;
            tokio::time::sleep(SETTLE_TIME).await;
        }
        None
    }

    async fn apply(&self, file: SettingsFile, content: Content) -> Result<Change, String> {
        let old = self.config.load_full();
        let running = Arc::clone(&old);
        let credentials = Arc::clone(&self.credentials);
        let prepare = move || {
            let change = Change::new(&running, &file, &content?)?;
            let commits = credentials.prepare(&change.config)?;
            Ok::<_, String>((change, commits))
        };
        let (change, commits) = blocking(prepare).await??;
        let new = &change.config;
        let log_filter = telemetry::log_filter(&new.settings.log_level)?;
        if let Some(extension) = &self.extension {
            extension.prepare_reload(&old, new).await?;
        }

        for commit in commits {
            blocking(commit).await?;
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

async fn read(file: &SettingsFile) -> Content {
    let file = FlagFile { flag: "config", path: file.path.clone() };
    blocking(move || String::from_utf8(file.read()?.bytes).map_err(|_| file.error("not UTF-8"))).await?
}

/// Runs work that reads files, away from the thread of Raft.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())
}
