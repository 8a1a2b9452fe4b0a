//! Headless Chromium, controlled by chromedriver.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub use fantoccini::Client;
use fantoccini::ClientBuilder;
use fantoccini::wd::Capabilities;
use hyper_util::client::legacy::connect::HttpConnector;
use serde_json::json;

use crate::local::free_port;

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A chromedriver. When this is dropped, it ends together with its browser.
pub struct ChromeDriver {
    process: Child,
    port: u16,
}

impl ChromeDriver {
    /// Starts it on a free port.
    #[must_use]
    pub fn start() -> Self {
        let port = free_port();
        let mut driver = Command::new("chromedriver");
        let driver =
            driver.arg(format!("--port={port}")).arg("--silent").stdout(Stdio::null()).stderr(Stdio::null());
        Self { process: driver.spawn().unwrap(), port }
    }

    /// Opens a browser of this size: that of a phone or not, in dark mode or not.
    pub async fn browser(&self, size: (u32, u32), phone: bool, dark: bool) -> Client {
        let mut args =
            vec!["--headless=new".to_owned(), "--no-sandbox".to_owned(), "--disable-gpu".to_owned()];
        args.push(format!("--window-size={},{}", size.0, size.1));
        if dark {
            args.push("--blink-settings=preferredColorScheme=0".to_owned());
        }
        let mut options = json!({ "args": args });
        if phone {
            let metrics = json!({ "width": size.0, "height": size.1, "pixelRatio": 2 });
            options["mobileEmulation"] = json!({ "deviceMetrics": metrics });
        }
        let mut wanted = Capabilities::new();
        wanted.insert("goog:chromeOptions".to_owned(), options);
        let end = Instant::now() + START_TIMEOUT;
        loop {
            // chromedriver needs a moment until it listens.
            let url = format!("http://127.0.0.1:{}", self.port);
            match ClientBuilder::new(HttpConnector::new()).capabilities(wanted.clone()).connect(&url).await {
                Ok(client) => return client,
                Err(error) => assert!(Instant::now() < end, "no browser: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for ChromeDriver {
    fn drop(&mut self) {
        // After SIGTERM it ends its browsers as well.
        let pid = rustix::process::Pid::from_child(&self.process);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.process.wait();
    }
}
