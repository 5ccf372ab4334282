//! Chromium without a window, controlled by its DevTools protocol over a pipe.

use crate::in_process::TIMEOUT;
use serde_json::{Value, json};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// The protocol uses the file descriptors 3 and 4.
const START: &str = "exec chromium --headless --no-sandbox --disable-gpu --disable-quic --no-first-run --disable-background-networking \
                     --disable-component-update --disable-sync --remote-debugging-pipe --user-data-dir=\"$0\" 3<&0 4>&1 </dev/null >/dev/null";

/// Tab of a browser. Dropping it closes the tab.
pub struct Browser {
    _process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    session: Option<String>,
    last_id: u64,
    /// Errors of scripts, and what the page's security policy refused.
    pub problems: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts a browser.
    pub async fn start() -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        assert!(
            std::env::split_paths(&path).any(|folder| folder.join("chromium").exists()),
            "chromium is not installed"
        );
        let profile = tempfile::tempdir().unwrap();
        let mut process = Command::new("sh")
            .args(["-c", START])
            .arg(profile.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let (input, output) = (process.stdin.take().unwrap(), BufReader::new(process.stdout.take().unwrap()));
        let mut browser =
            Self { _process: process, input, output, session: None, last_id: 0, problems: vec![], _profile: profile };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"})).await;
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = browser.call("Target.attachToTarget", attach).await;
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, json!({})).await;
        }
        browser
    }

    /// Calls a method of the protocol and returns its result.
    pub async fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let id = self.last_id;
        let mut message = json!({"id": id, "method": method, "params": params});
        if let Some(session) = &self.session {
            message["sessionId"] = session.as_str().into();
        }
        self.input.write_all(format!("{message}\0").as_bytes()).await.unwrap();
        let answer = async {
            loop {
                let mut answer = Vec::new();
                self.output.read_until(0, &mut answer).await.unwrap();
                assert_eq!(answer.pop(), Some(0), "the browser has ended during {method}");
                let mut answer: Value = serde_json::from_slice(&answer).unwrap();
                if answer["id"] == id {
                    assert!(answer["error"].is_null(), "{method}: {answer}");
                    return answer["result"].take();
                }
                let entry = &answer["params"]["entry"];
                // Refused requests are normal while nobody has signed in.
                let is_error = entry["level"] == "error" && entry["source"] != "network";
                if is_error || answer["method"] == "Runtime.exceptionThrown" {
                    self.problems.push(answer["params"].to_string());
                }
            }
        };
        tokio::time::timeout(TIMEOUT, answer).await.unwrap()
    }

    pub async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url})).await;
    }

    /// Value of a JavaScript expression, of which a promise is awaited.
    pub async fn value(&mut self, expression: &str) -> Value {
        let params = json!({"expression": expression, "awaitPromise": true, "returnByValue": true});
        let mut result = self.call("Runtime.evaluate", params).await;
        assert!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        result["result"]["value"].take()
    }

    /// Waits until a JavaScript expression is true.
    pub async fn wait_for(&mut self, expression: &str) {
        let end = std::time::Instant::now() + TIMEOUT;
        // While a page loads, the expression may fail.
        let guarded = format!("(() => {{ try {{ return Boolean({expression}) }} catch {{ return false }} }})()");
        while self.value(&guarded).await != true {
            let shown = self.value("document.body?.innerText").await;
            assert!(std::time::Instant::now() < end, "not within {TIMEOUT:?}: {expression}\n{shown}");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    }

    /// Types into the element that has the focus.
    pub async fn enter(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text})).await;
    }

    /// Presses a key, as in `KeyboardEvent.key`.
    pub async fn press(&mut self, key: &str) {
        let code = if key == "Enter" { 13 } else { 9 };
        let text = if key == "Enter" { "\r" } else { "" };
        for kind in ["keyDown", "keyUp"] {
            let params = json!({"type": kind, "key": key, "code": key, "windowsVirtualKeyCode": code, "text": text});
            self.call("Input.dispatchKeyEvent", params).await;
        }
    }
}

/// Name that would run a script if it were inserted as HTML.
pub const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Smallest contrast between the visible texts and their backgrounds. 4.5 is required by WCAG 2 AA.
const SMALLEST_CONTRAST: &str = r"(() => {
    const context = Object.assign(document.createElement('canvas'), {width: 1, height: 1}).getContext('2d', {willReadFrequently: true});
    const parts = (color) => {
        context.clearRect(0, 0, 1, 1);
        context.fillStyle = color;
        context.fillRect(0, 0, 1, 1);
        return [...context.getImageData(0, 0, 1, 1).data];
    };
    const luminance = (color) => {
        const [r, g, b] = parts(color).map((c) => (c / 255 <= 0.04045 ? c / 255 / 12.92 : ((c / 255 + 0.055) / 1.055) ** 2.4));
        return 0.2126 * r + 0.7152 * g + 0.0722 * b;
    };
    const background = (element) => {
        const color = getComputedStyle(element).backgroundColor;
        return parts(color)[3] === 255 || !element.parentElement ? color : background(element.parentElement);
    };
    const hasText = (element) => [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
    const texts = [...document.body.querySelectorAll('*')].filter((element) => element.checkVisibility() && hasText(element));
    return Math.min(...texts.map((element) => {
        const [dark, light] = [getComputedStyle(element).color, background(element)].map(luminance).sort((a, b) => a - b);
        return (light + 0.05) / (dark + 0.05);
    }));
})()";

/// Checks the labels, the contrast, the width on a phone, and that no script has failed.
pub async fn assert_readable(browser: &mut Browser) {
    let unlabelled =
        "[...document.querySelectorAll('input, select, textarea')].filter((field) => !field.labels.length).length";
    assert_eq!(browser.value(unlabelled).await, 0);
    for scheme in ["light", "dark"] {
        let feature = json!({"name": "prefers-color-scheme", "value": scheme});
        browser.call("Emulation.setEmulatedMedia", json!({"features": [feature]})).await;
        let contrast = browser.value(SMALLEST_CONTRAST).await;
        assert!(contrast.as_f64().unwrap() >= 4.5, "{scheme}: {contrast}");
    }
    let phone = json!({"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true});
    browser.call("Emulation.setDeviceMetricsOverride", phone).await;
    assert_eq!(browser.value("document.documentElement.scrollWidth").await, 360, "a phone must not scroll sideways");
    assert_eq!(browser.problems, Vec::<String>::new());
}
