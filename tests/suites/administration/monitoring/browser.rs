//! Headless Chromium, driven through the DevTools protocol on a pipe.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use lunfs_tests::command::bash;
use serde_json::{Value, json};

const FLAGS: &[&str] = &[
    "--headless",
    "--remote-debugging-pipe",
    // Chromium refuses to sandbox itself as root, which the mounts need.
    "--no-sandbox",
    "--no-first-run",
    "--hide-scrollbars",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--host-resolver-rules=MAP node.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

pub(crate) struct Browser {
    process: Child,
    commands: Option<ChildStdin>,
    replies: BufReader<ChildStdout>,
    session: Option<Value>,
    last_id: u64,
}

impl Browser {
    /// Starts with an empty tab. The host `node.test` is loopback under a foreign name.
    pub(crate) fn start(profile: &Path) -> Self {
        let mut process = Command::new("sh")
            .args(["-c", r#"exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#, "sh"])
            .args(FLAGS)
            .arg(format!("--user-data-dir={}", profile.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (commands, replies) = (process.stdin.take(), BufReader::new(process.stdout.take().unwrap()));
        let mut browser = Self { process, commands, replies, session: None, last_id: 0 };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let session = browser.call("Target.attachToTarget", json!({"targetId": target["targetId"], "flatten": true}));
        browser.session = Some(session["sessionId"].clone());
        browser
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut message = json!({"id": self.last_id, "method": method, "params": params});
        self.session.iter().for_each(|session| message["sessionId"] = session.clone());
        write!(self.commands.as_ref().unwrap(), "{message}\0").unwrap();
        loop {
            let mut reply = Vec::new();
            self.replies.read_until(0, &mut reply).unwrap();
            assert_eq!(reply.pop(), Some(0), "Chromium has exited");
            let mut reply: Value = serde_json::from_slice(&reply).unwrap();
            if reply["id"] == self.last_id {
                assert!(reply["error"].is_null(), "{method}: {reply}");
                return reply["result"].take();
            }
        }
    }

    pub(crate) fn open(&mut self, url: &str) {
        let result = self.call("Page.navigate", json!({"url": url}));
        assert!(result["errorText"].is_null(), "{url}: {result}");
    }

    pub(crate) fn resize(&mut self, width: u32, height: u32) {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
    }

    pub(crate) fn evaluate(&mut self, expression: &str) -> Value {
        let mut result = self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}));
        assert!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        result["result"]["value"].take()
    }

    /// The visible text of an element; empty if there is none.
    pub(crate) fn text(&mut self, selector: &str) -> String {
        self.evaluate(&format!("document.querySelector('{selector}')?.innerText ?? ''")).as_str().unwrap().to_owned()
    }

    /// Saves the page as `name`.png, if `LUNFS_SCREENSHOTS` names a directory.
    pub(crate) fn screenshot(&mut self, name: &str) {
        let Some(directory) = std::env::var_os("LUNFS_SCREENSHOTS") else { return };
        let image = self.call("Page.captureScreenshot", json!({"captureBeyondViewport": true}));
        let path = Path::new(&directory).join(name);
        std::fs::write(&path, image["data"].as_str().unwrap()).unwrap();
        bash(r#"base64 -d "$1" > "$1.png" && rm "$1""#, [path]).ok();
    }
}

impl Drop for Browser {
    /// Chromium exits when its pipe is closed.
    fn drop(&mut self) {
        self.commands = None;
        self.process.wait().ok();
    }
}
