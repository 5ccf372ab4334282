//! Client of the public API for a whole cluster. A call goes to one node and, if that node fails, is silent or is
//! stale, to the next one, until the deadline of the call.

mod attempts;
mod body;
mod chain;
mod chooser;
mod client;
mod config;
mod dropped_entries;
mod error;
mod failures;
mod fallback;
#[cfg(feature = "flags")]
pub mod flags;
mod health;
mod layer;
mod names;
mod nodes;
mod progress;
mod reporter;
mod response;
mod retry;
mod tls_channel;

pub use chain::HashChain;
pub use chooser::{EngineChooser, InFlightRequest};
pub use client::{ChosenRequest, Client, ClientResponse, ClientStream, Usage, Wait};
pub use config::ClientConfig;
pub use dropped_entries::DroppedEntries;
pub use error::{EndpointError, Error};
pub use layer::{Choice, Route, RouteLayer, RoutedBody};
pub use reporter::{BlockOptions, EngineReporter, PromptOptions, ReporterError};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
