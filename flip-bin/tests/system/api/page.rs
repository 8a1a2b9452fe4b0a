//! The page of a real daemon in a real browser: headless Chromium, controlled by chromedriver.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flip_core::status::Status;
use flip_tests::browser::{ChromeDriver, Client};
use flip_tests::local::{Local, free_port};
use serde_json::{Map, Value, json};

use crate::support::{TIMEOUT, flip};

const TOKEN: &str = "look-look-look-look-look";

/// The password that the proxy asks for.
const PASSWORD: &str = "geheim";

/// nginx as a proxy before a page: under a path, with a password, and otherwise with default
/// settings.
struct Proxy {
    process: Child,
    port: u16,
    dir: tempfile::TempDir,
}

impl Proxy {
    fn start(page: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (at, port) = (dir.path().display(), free_port());
        // Its workers may run as another user, who has to read the password.
        std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        std::fs::write(dir.path().join("passwords"), format!("admin:{{PLAIN}}{PASSWORD}\n")).unwrap();
        let temporary: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .iter()
            .map(|what| format!("{what}_temp_path {at}/{what}; "))
            .collect();
        let config = format!(
            "daemon off; master_process off; pid {at}/pid; error_log {at}/error.log; events {{}}
            http {{ access_log {at}/access.log; {temporary}
              server {{ listen 127.0.0.1:{port}; auth_basic flip; auth_basic_user_file {at}/passwords;
                location /flip/ {{ proxy_pass {page}; }} }} }}"
        );
        std::fs::write(dir.path().join("nginx.conf"), config).unwrap();
        let mut nginx = Command::new("nginx");
        nginx.arg("-p").arg(dir.path()).arg("-c").arg(dir.path().join("nginx.conf"));
        let process = nginx.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let proxy = Self { process, port, dir };
        let listens = || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok();
        flip_tests::until::until("nginx listens", TIMEOUT, || proxy.errors(), listens);
        proxy
    }

    fn errors(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("error.log")).unwrap_or_default()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // It has only one process.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts three daemons. Returns them, and the URL of the first one's page.
fn cluster(tokens: bool) -> (Local, String) {
    let mut local = Local::prepare(flip(), 3, 0, &["web", "mail", "<b>db</b>"], Map::new()).unwrap();
    for n in [1, 2] {
        local.start(n).unwrap();
        // The daemon has read its config, so the file can change.
        local.watch(n).unwrap().until(TIMEOUT, |_| true).unwrap();
    }
    let port = free_port();
    let written = std::fs::read_to_string(local.config()).unwrap();
    let mut config: Value = serde_json::from_str(&written).unwrap();
    config["admin"] = json!({ "listen": format!("127.0.0.1:{port}") });
    if tokens {
        let file = local.state_dir().join("token");
        std::fs::write(&file, TOKEN).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        config["admin"]["read_token_file"] = json!("token");
    }
    std::fs::write(local.config(), config.to_string()).unwrap();
    local.start(0).unwrap();
    local.watch(0).unwrap().until(TIMEOUT, Status::healthy).unwrap();
    // Daemons that start later have no page.
    std::fs::write(local.config(), written).unwrap();
    (local, format!("http://127.0.0.1:{port}/"))
}

/// Runs a script in the page until its result is neither null nor false, and returns it.
async fn until(page: &Client, what: &str, script: &str) -> Value {
    let end = Instant::now() + TIMEOUT;
    loop {
        let said = page.execute(&format!("return {script}"), Vec::new()).await.unwrap();
        if !matches!(said, Value::Null | Value::Bool(false)) {
            return said;
        }
        if Instant::now() > end {
            let text = page.execute("return document.body.innerText", Vec::new()).await.unwrap();
            panic!("{what}: not within {TIMEOUT:?}: {text}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Saves a screenshot if `FLIP_SCREENSHOTS` names a folder.
async fn picture(page: &Client, name: &str) {
    if let Some(dir) = std::env::var_os("FLIP_SCREENSHOTS") {
        std::fs::write(Path::new(&dir).join(name), page.screenshot().await.unwrap()).unwrap();
    }
}

const IS: &str = "document.getElementById('health').textContent ===";

#[tokio::test]
#[ignore = "interop"]
async fn a_death_is_seen_as_it_happens() {
    let (mut local, url) = cluster(false);
    let driver = ChromeDriver::start();
    let page = driver.browser((1280, 900), false, false).await;
    page.goto(&url).await.unwrap();
    until(&page, "a healthy cluster", &format!("{IS} 'healthy'")).await;
    let held = "[...document.querySelectorAll('#items .one')].map(row => \
        [row.querySelector('button').innerText, row.querySelector('.server')?.innerText].join())";
    let before = until(&page, "the table", held).await;
    assert_eq!(before, json!(["web,a", "mail,b", "<b>db</b>,c"]), "names are text and nothing else");

    local.kill(2).unwrap();
    until(&page, "a failover", &format!("{IS} 'degraded' && ({held})[2] === '<b>db</b>,a'")).await;
    let outage = "document.querySelectorAll('.lane')[2].querySelector('.bar.none')?.title";
    let title = until(&page, "the outage", outage).await;
    assert!(title.as_str().unwrap().starts_with("nobody for "), "{title}");
    let others = "[0, 1].every(n => !document.querySelectorAll('.lane')[n].querySelector('.bar.none'))";
    until(&page, "no outage of the others", others).await;
    until(&page, "the event", "document.getElementById('events').innerText.includes('member is down: c')")
        .await;
    picture(&page, "page.png").await;

    page.execute("document.querySelectorAll('#items button')[2].click()", Vec::new()).await.unwrap();
    let why = until(
        &page,
        "the reasons",
        "document.getElementById('why').open && document.querySelector('#why pre').textContent",
    )
    .await;
    assert!(why.as_str().unwrap().contains("c is not eligible: down for"), "{why}");
    picture(&page, "why.png").await;
    // The page is complete in itself: the browser loaded nothing else, from any server.
    let asked = until(&page, "what was asked for", "performance.getEntriesByType('resource').map(r => new URL(r.name))\
        .filter(u => u.protocol !== 'data:' && !(u.origin === location.origin && u.pathname.startsWith('/v1/'))).map(String)").await;
    assert_eq!(asked, json!([]));

    local.start(2).unwrap();
    until(&page, "all well again", &format!("{IS} 'healthy' && ({held})[2] === '<b>db</b>,c'")).await;
    page.close().await.unwrap();
}

#[tokio::test]
#[ignore = "interop"]
async fn it_fits_a_phone_and_asks_for_a_token() {
    let (_local, url) = cluster(true);
    let driver = ChromeDriver::start();
    let page = driver.browser((390, 800), true, true).await;
    page.goto(&url).await.unwrap();
    until(&page, "the question", "document.getElementById('ask').open").await;
    let give = |token: &str| {
        format!(
            "document.getElementById('token').value = '{token}'; document.querySelector('#ask button').click()"
        )
    };
    page.execute(&give("wrong-wrong-wrong-wrong"), Vec::new()).await.unwrap();
    until(&page, "the question again", "document.getElementById('ask').open").await;
    page.execute(&give(TOKEN), Vec::new()).await.unwrap();
    until(&page, "a healthy cluster", &format!("{IS} 'healthy'")).await;
    until(&page, "nothing beside the screen", "document.documentElement.scrollWidth <= innerWidth").await;
    let ground = until(&page, "a dark ground", "getComputedStyle(document.body).backgroundColor").await;
    assert_eq!(ground, "rgb(14, 17, 22)");
    picture(&page, "phone.png").await;
    page.close().await.unwrap();
}

#[tokio::test]
#[ignore = "interop"]
async fn it_works_behind_a_proxy_with_a_path_and_a_password() {
    for tokens in [false, true] {
        let (mut local, url) = cluster(tokens);
        let proxy = Proxy::start(&url);
        let driver = ChromeDriver::start();
        let page = driver.browser((1280, 900), false, false).await;
        page.goto(&format!("http://admin:{PASSWORD}@127.0.0.1:{}/flip/", proxy.port)).await.unwrap();
        if tokens {
            // The token of the page is sent beside the password of the proxy.
            until(&page, "the question", "document.getElementById('ask').open").await;
            let give = format!(
                "document.getElementById('token').value = '{TOKEN}'; document.querySelector('#ask button').click()"
            );
            page.execute(&give, Vec::new()).await.unwrap();
        }
        until(&page, "a healthy cluster", &format!("{IS} 'healthy'")).await;
        // The stream is open, and events arrive by it at once. Nothing else makes this list longer.
        local.kill(2).unwrap();
        until(
            &page,
            "the event",
            "document.getElementById('events').innerText.includes('member is down: c')",
        )
        .await;
        // Names of items have a slash, which the proxy decodes.
        page.execute("document.querySelectorAll('#items button')[2].click()", Vec::new()).await.unwrap();
        let why = "document.getElementById('why').open && document.querySelector('#why pre').textContent";
        let why = until(&page, "the reasons", why).await;
        assert!(why.as_str().unwrap().contains("c is not eligible: down for"), "{why}");
        page.close().await.unwrap();
    }
}
