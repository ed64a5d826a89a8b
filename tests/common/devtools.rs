//! Drives headless Chromium through its DevTools protocol. The tests in `cli/map/` include this file.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

/// Chromium reads commands from file descriptor 3 and responds on 4. It resolves no names.
const LAUNCH: &str = "timeout -k 5 240 chromium --headless --no-sandbox --disable-gpu \
    --disable-dev-shm-usage --no-proxy-server --disable-background-networking \
    --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' \
    --user-data-dir=\"$HOME/profile\" --remote-debugging-pipe about:blank \
    3<&0 4>&1 >/dev/null 2>&1; exit $?";

/// A browser with one tab.
pub(crate) struct Tab {
    browser: Child,
    responses: BufReader<ChildStdout>,
    session: Option<Value>,
    _home: TempDir,
}

impl Tab {
    /// Opens `url` in a window of this width. `unshare` is that command, without arguments.
    pub(crate) fn open(mut unshare: Command, url: &str, width: u32) -> Self {
        super::needs::root();
        super::needs::programs("chromium");
        let home = TempDir::new().expect("a directory");
        // The browser leaves processes behind. They die with PID 1 of the PID namespace.
        unshare.args([
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            LAUNCH,
        ]);
        unshare
            .env("HOME", home.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut browser = unshare.spawn().expect("unshare is installed");
        let responses = BufReader::new(browser.stdout.take().expect("a pipe"));
        let mut tab = Self {
            browser,
            responses,
            session: None,
            _home: home,
        };
        let mut target = tab.call("Target.createTarget", json!({"url": "about:blank"}));
        target["flatten"] = true.into();
        tab.session = Some(tab.call("Target.attachToTarget", target)["sessionId"].take());
        let window =
            json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        tab.call("Emulation.setDeviceMetricsOverride", window);
        tab.call("Page.navigate", json!({"url": url}));
        tab
    }

    /// Calls a DevTools method and returns its result.
    pub(crate) fn call(&mut self, method: &str, parameters: Value) -> Value {
        let mut request = json!({"id": 1, "method": method});
        request["params"] = parameters;
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        let commands = self.browser.stdin.as_mut().expect("a pipe");
        commands
            .write_all(format!("{request}\0").as_bytes())
            .expect("Chromium runs");
        loop {
            let mut message = Vec::new();
            self.responses.read_until(0, &mut message).expect("a pipe");
            assert_eq!(
                message.pop(),
                Some(0),
                "Chromium exited, or is not installed"
            );
            let mut message: Value = serde_json::from_slice(&message).expect("JSON");
            if message["id"] == 1 {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
        }
    }

    /// Returns the value of a JavaScript expression.
    pub(crate) fn evaluate(&mut self, expression: &str) -> Value {
        let parameters = json!({"expression": expression, "returnByValue": true});
        let mut result = self.call("Runtime.evaluate", parameters);
        assert!(
            result["exceptionDetails"].is_null(),
            "{expression}: {result}"
        );
        result["result"]["value"].take()
    }

    /// Waits until a JavaScript expression is true.
    pub(crate) fn wait_until(&mut self, condition: &str) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.evaluate(condition) != true {
            assert!(
                Instant::now() < deadline,
                "{condition}: {}",
                self.evaluate("document.body?.innerText")
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until the page shows a text.
    pub(crate) fn wait_for_text(&mut self, text: &str) {
        self.wait_until(&format!(
            "document.body?.innerText.includes({})",
            json!(text)
        ));
    }
}

impl Drop for Tab {
    fn drop(&mut self) {
        // This closes the command pipe, which makes Chromium exit.
        let _ = self.browser.wait();
    }
}
