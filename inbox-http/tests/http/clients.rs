//! Requests that real clients repeat: curl, and `fetch` of Node.js.

use std::process::Command;

use inbox_http::IdempotencyLayer;
use tokio::net::TcpListener;

use crate::{changes, counting, inbox};

/// Returns a command that sends the file `body`, and prints the status and the header `Idempotent-Replayed`. The format
/// is `upload` or `json`, and is also the key.
type Client = fn(url: &str, format: &str) -> Command;

fn curl(url: &str, format: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args([
        "-q",
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        "--output",
        "response",
        url,
    ]);
    curl.args(["--write-out", "%{http_code} %header{idempotent-replayed}"]);
    curl.args(["--header", &format!("Idempotency-Key: {format}")]);
    curl.args(if format == "json" {
        ["--json", "@body"]
    } else {
        ["--form", "file=@body"]
    });
    curl
}

fn node(url: &str, format: &str) -> Command {
    const SCRIPT: &str = "
        const [, url, format] = process.argv;
        const file = new Blob([fs.readFileSync('body')], { type: 'application/json' });
        const form = new FormData();
        form.append('file', file, 'body');
        fetch(url, { method: 'POST', headers: { 'Idempotency-Key': format }, body: format === 'json' ? file : form })
            .then(({ status, headers }) => console.log(`${status} ${headers.get('idempotent-replayed') ?? ''}`));";
    let mut node = Command::new("node");
    node.args(["--eval", SCRIPT, url, format]);
    node
}

async fn repeat_requests(client: Client) {
    let (inbox, folder) = (inbox(), tempfile::tempdir().unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/orders", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, counting(IdempotencyLayer::single_caller(inbox.clone()))).into_future());
    let lines = "a line\r\n".repeat(10_000);
    let [file, changed] = ["1", "2"].map(|byte| format!("{lines}{byte}{lines}"));
    for (format, body, expected) in [
        ("upload", &*file, "201"),
        ("upload", &file, "201 true"),
        ("upload", &changed, "422"),
        ("json", r#"{"a":1,"b":98765432109876543210}"#, "201"),
        ("json", r#"{"b":98765432109876543210, "a":1}"#, "201 true"),
        ("json", r#"{"a":1,"b":98765432109876543211}"#, "422"),
    ] {
        std::fs::write(folder.path().join("body"), body).unwrap();
        let mut command = client(&url, format);
        command.current_dir(folder.path());
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap();
        let output = output.unwrap_or_else(|error| panic!("install curl and node: {error}"));
        assert_eq!(
            String::from_utf8_lossy(&output.stdout).trim(),
            expected,
            "{format}: {output:?}"
        );
    }
    assert_eq!(changes(&inbox).len(), 2);
}

#[tokio::test]
async fn curl_repeats_uploads_and_json() {
    repeat_requests(curl).await;
}

#[tokio::test]
async fn node_repeats_uploads_and_json() {
    repeat_requests(node).await;
}
