//! Pages for browsers. The internal port serves the overview, a static page whose script fetches /overview. The public
//! port serves only the status summary.

use crate::advice::summary::StatusSummary;
use crate::http::accepts;
use crate::http::loaded::LoadedNode;
use crate::http::overview::Overviews;
use crate::overview::Window;
use axum::Router;
use axum::extract::Path;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prefixd_proto::finding::Severity;
use std::sync::{Arc, OnceLock};

/// Forbids resources from other origins, and inline scripts and styles.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                               img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const TEXT: &str = "text/plain; charset=utf-8";
const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = include_str!("page/page.css");

struct File {
    path: &'static str,
    content_type: &'static str,
    content: &'static str,
}

/// The files on the internal port.
const FILES: [File; 9] = [
    File { path: "/", content_type: HTML, content: include_str!("page/index.html") },
    File { path: "/page.css", content_type: CSS, content: STYLE },
    File { path: "/page.js", content_type: SCRIPT, content: include_str!("page/page.js") },
    File { path: "/index.js", content_type: SCRIPT, content: include_str!("page/index.js") },
    File { path: "/elements.js", content_type: SCRIPT, content: include_str!("page/elements.js") },
    File { path: "/charts.js", content_type: SCRIPT, content: include_str!("page/charts.js") },
    File {
        path: "/uplot/uPlot.iife.min.js",
        content_type: SCRIPT,
        content: include_str!("page/uplot/uPlot.iife.min.js"),
    },
    File { path: "/uplot/uPlot.min.css", content_type: CSS, content: include_str!("page/uplot/uPlot.min.css") },
    File { path: "/uplot/LICENSE", content_type: TEXT, content: include_str!("page/uplot/LICENSE") },
];

/// Routes of the page on the internal port.
pub(super) fn overview_routes<S: Clone + Send + Sync + 'static>(loaded: Arc<OnceLock<LoadedNode>>) -> Router<S> {
    let mut routes = Router::new();
    for File { path, content_type, content } in FILES {
        routes = routes.route(path, get(move || async move { page_response(content_type, content) }));
    }
    let of_extension = move |Path(name): Path<String>| std::future::ready(extension_file(&loaded, &name));
    routes.route("/extension/{name}", get(of_extension))
}

/// Serves a file of the extension, which has only HTML files and scripts.
fn extension_file(loaded: &OnceLock<LoadedNode>, name: &str) -> Response {
    let extension = loaded.get().and_then(|loaded| loaded.chooser.as_ref());
    match extension.and_then(|extension| extension.page_file(name)) {
        Some(content) if name.ends_with(".html") => page_response(HTML, content),
        Some(content) => page_response(SCRIPT, content),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// Routes of the page on the public port.
pub(super) fn summary_routes<S: Clone + Send + Sync + 'static>(overviews: Arc<Overviews>) -> Router<S> {
    let page = move |headers: HeaderMap| summary_page(Arc::clone(&overviews), headers);
    Router::new().route("/", get(page)).route("/page.css", get(async || page_response(CSS, STYLE)))
}

fn page_response(content_type: &'static str, content: impl IntoResponse) -> Response {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (CACHE_CONTROL, "no-cache"),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, content).into_response()
}

/// Returns the status summary, as HTML for browsers and as text otherwise. The next step is omitted, because it may
/// contain addresses.
async fn summary_page(overviews: Arc<Overviews>, headers: HeaderMap) -> Response {
    let summary = match overviews.latest(Window::Recent).await {
        Ok(overview) => overview.summary,
        // This port is public, so only /overview on the internal port shows the cause.
        Err(_) => StatusSummary::loading(),
    };
    let title = summary.headline();
    let explanation = summary.public_explanation();
    if !accepts(&headers, "text/html") {
        return page_response(TEXT, format!("{title}\n{explanation}\n"));
    }
    let class = match summary.severity() {
        None => "ok",
        Some(Severity::Degraded | Severity::NoHints | Severity::NotReady) => "warning",
        Some(Severity::WritesDown | Severity::Failing) => "bad",
    };
    let page = include_str!("page/summary.html")
        .replace("{class}", class)
        .replace("{title}", &escape(title))
        .replace("{explanation}", &escape(&explanation));
    page_response(HTML, page)
}

/// Escapes text for HTML.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_markup() {
        assert_eq!(escape("<b title=\"&\">"), "&lt;b title=&quot;&amp;&quot;&gt;");
    }
}
