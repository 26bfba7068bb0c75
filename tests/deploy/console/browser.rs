//! Drives a real browser over the W3C WebDriver protocol (JSON over HTTP).

use std::fs;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use shoal_kit::http::{self, Response};
use shoal_kit::ports::unused_address;
use shoal_kit::process::poll;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Chromium's minimum window width, in pixels. Smaller widths are simulated with mobile emulation.
const MIN_WINDOW_WIDTH: u32 = 500;
/// The path of the axe-core script, which checks a page for accessibility violations.
const AXE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/target/axe/axe_playwright_python/axe.min.js"
);

/// Headless Chromium with one page.
pub(crate) struct Browser {
    driver: Child,
    address: SocketAddr,
    session: String,
}

impl Browser {
    /// Opens a page in a window of this size.
    pub(crate) fn open(url: &str, (width, height): (u32, u32)) -> Browser {
        let free = unused_address();
        let mut driver = Command::new("chromedriver");
        driver
            .arg(format!("--port={}", free.port()))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let driver = driver
            .spawn()
            .expect("chromedriver should be installed (Debian package chromium-driver)");

        let mut browser = Browser {
            driver,
            address: free,
            session: String::new(),
        };
        assert!(
            poll(TIMEOUT, || http::connect(free).is_ok()),
            "chromedriver did not start listening"
        );

        let arguments = [
            "--headless=new".into(),
            // Tests run as root in containers, where Chromium's sandbox is unavailable.
            "--no-sandbox".into(),
            "--disable-dev-shm-usage".into(),
            "--disable-background-networking".into(),
            "--lang=en".into(),
            format!("--window-size={width},{height}"),
        ];
        let mut options = json!({"args": arguments});
        if width < MIN_WINDOW_WIDTH {
            let phone = json!({"width": width, "height": height, "pixelRatio": 1});
            options["mobileEmulation"] = json!({"deviceMetrics": phone});
        }

        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
            "goog:chromeOptions": options,
        }}});
        let session = browser.command("POST", "/session", &capabilities);
        browser.session = format!(
            "/session/{}",
            session["sessionId"]
                .as_str()
                .expect("response should contain a session ID")
        );

        browser.command("POST", "/url", &json!({"url": url}));
        browser
    }

    fn command(&self, method: &str, path: &str, body: &Value) -> Value {
        let (path, body) = (format!("{}{path}", self.session), body.to_string());
        let response = self.exchange(method, &path, &body);
        let mut response = response
            .unwrap_or_else(|error| panic!("{method} {path}: {error}"))
            .expect(200);
        response["value"].take()
    }

    /// Sends one request to the WebDriver server. The server keeps the connection open, so reading
    /// stops at the end of the response body rather than at EOF.
    fn exchange(&self, method: &str, path: &str, body: &str) -> io::Result<Response> {
        let mut stream = http::connect(self.address)?;
        let body = if method == "GET" { "" } else { body };
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}"
        )?;
        let (mut response, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
        loop {
            match stream.read(&mut chunk)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes => response.extend_from_slice(&chunk[..bytes]),
            }
            if let Some(parsed) = http::parse(&response).filter(|parsed| !parsed.body.is_empty()) {
                return Ok(parsed);
            }
        }
    }

    /// Runs a script in the page and returns its result.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.command(
            "POST",
            "/execute/sync",
            &json!({"script": script, "args": []}),
        )
    }

    /// Runs axe-core and returns the accessibility violations, each with the offending elements.
    pub(crate) fn accessibility_violations(&self) -> Vec<String> {
        let source = fs::read_to_string(AXE)
            .unwrap_or_else(|error| panic!("{AXE}: {error}; `make test SUITE=console` fetches it"));
        self.run(&source);

        let script = "axe.run().then(({ violations, passes }) => arguments[0]({ passes: passes.length, violations: violations.map(\
                      (rule) => `${rule.impact} ${rule.id}: ${rule.nodes.map((node) => node.target).join(' ')}`) }))";
        let found = self.command(
            "POST",
            "/execute/async",
            &json!({"script": script, "args": []}),
        );
        assert!(
            found["passes"].as_u64() > Some(5),
            "too few accessibility rules were checked: {found}"
        );

        let violations = found["violations"]
            .as_array()
            .expect("violations should be an array");
        violations
            .iter()
            .map(|rule| {
                rule.as_str()
                    .expect("violation should be a string")
                    .to_string()
            })
            .collect()
    }

    /// The text of the first element that matches `selector`.
    pub(crate) fn text(&self, selector: &str) -> String {
        let text = self.run(&format!(
            "return document.querySelector({selector:?})?.innerText ?? ''"
        ));
        text.as_str().unwrap_or_default().into()
    }

    /// Waits until the element that matches `selector` contains `text`.
    #[track_caller]
    pub(crate) fn wait_for(&self, selector: &str, text: &str) {
        let has_text = || self.text(selector).contains(text);
        assert!(
            poll(TIMEOUT, has_text),
            "{selector} does not contain {text:?}: {:?}",
            self.text(selector)
        );
    }

    pub(crate) fn click(&self, selector: &str) {
        self.run(&format!("document.querySelector({selector:?}).click()"));
    }

    /// Presses keys in sequence, like a keyboard-only user. `\u{e004}` is Tab and `\u{e007}` is
    /// Enter.
    pub(crate) fn press(&self, keys: &str) {
        let press = |key: char| {
            [
                json!({"type": "keyDown", "value": key}),
                json!({"type": "keyUp", "value": key}),
            ]
        };
        let actions: Vec<Value> = keys.chars().flat_map(press).collect();
        self.command(
            "POST",
            "/actions",
            &json!({"actions": [{"type": "key", "id": "keys", "actions": actions}]}),
        );
    }

    /// Presses Tab until the element that matches `selector` has focus.
    #[track_caller]
    pub(crate) fn tab_to(&self, selector: &str) {
        let is_focused =
            format!("return document.activeElement === document.querySelector({selector:?})");
        for _ in 0..60 {
            if self.run(&is_focused) == true {
                return;
            }
            self.press("\u{e004}");
        }
        panic!("{selector} is not reachable by keyboard");
    }

    /// Saves a screenshot for manual inspection.
    pub(crate) fn screenshot(&self, name: &str) {
        let screenshot = self.command("GET", "/screenshot", &Value::Null);
        let bytes = BASE64
            .decode(
                screenshot
                    .as_str()
                    .expect("screenshot should be a base64 string"),
            )
            .expect("screenshot should be a base64 string");
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("console");
        fs::create_dir_all(&dir).expect("screenshot directory should be created");
        let path = dir.join(format!("{name}.png"));
        fs::write(&path, bytes).expect("screenshot should be written");
        println!("{}", path.display());
    }

    /// Returns the messages logged to the browser console since the last call. Connection errors
    /// are filtered out, because they are expected while a node is down.
    pub(crate) fn console_errors(&self) -> Vec<String> {
        let log = self.command("POST", "/se/log", &json!({"type": "browser"}));
        let messages = log
            .as_array()
            .expect("log should be an array")
            .iter()
            .map(|entry| entry["message"].as_str().unwrap_or("?"));
        messages
            .filter(|message| !message.contains("net::ERR_"))
            .map(str::to_string)
            .collect()
    }

    /// The URLs that the page has requested since the last call.
    pub(crate) fn requested_urls(&self) -> Vec<String> {
        let log = self.command("POST", "/se/log", &json!({"type": "performance"}));
        let entries = log
            .as_array()
            .expect("log should be an array")
            .iter()
            .filter_map(|entry| {
                let message: Value = serde_json::from_str(entry["message"].as_str()?).ok()?;
                let sent = message["message"]["method"] == "Network.requestWillBeSent";
                sent.then(|| {
                    message["message"]["params"]["request"]["url"]
                        .as_str()
                        .map(str::to_string)
                })?
            });
        entries.collect()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // End the WebDriver session to close the browser, which would otherwise outlive the driver
        // process. Ignore errors, because the test may have failed before a session was created.
        let _ = self.exchange("DELETE", &self.session, "{}");
        // Ignore the error: `kill` fails only if the driver has already exited.
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
