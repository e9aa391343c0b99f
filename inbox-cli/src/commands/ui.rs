//! `inbox ui`

use inbox::input::{self, MAX_TEXT};
use serde_json::json;
use tokio::net::TcpListener;

use crate::args::{Ui, env_var};
use crate::failure::{Failure, Result, code};
use crate::file;
use crate::interrupts::Interrupts;
use crate::session::{Session, Store};
use crate::text::echo_path;

pub(crate) async fn ui<S: Store>(session: &Session<S>, options: &Ui) -> Result<()> {
    let (address, password) = (options.listen, password(options)?);
    if password.is_none() && !address.ip().is_loopback() {
        return Err(Failure::usage(format!(
            "other computers can reach {address}, so the web UI needs a password; set INBOX_UI_PASSWORD or \
             --password-file"
        )));
    }
    let mut web_ui = inbox::ui::Ui::new(session.inbox.clone());
    if let Some(group) = &session.group {
        session.inboxes().await?; // fails if the group does not exist
        web_ui = web_ui.only_group(group.clone());
    }
    if let Some(timeout) = session.timeout {
        web_ui = web_ui.timeout(timeout);
    }
    if options.read_only {
        web_ui = web_ui.read_only();
    }
    let failed = |error| {
        let problem = format!("could not serve the web UI at {address}: {error}; --listen selects another address");
        Failure::new(code::FAILED, problem)
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let url = format!("http://{}/", listener.local_addr()?);
    let mut interrupts = Interrupts::new()?;
    session.print(
        &json!({"url": url}),
        &format!("Open {url} in your browser. Press Ctrl-C to stop."),
    )?;
    let interrupted = async move {
        let _ = interrupts.next().await;
    };
    web_ui.serve(listener, password, interrupted).await.map_err(failed)
}

fn password(options: &Ui) -> Result<Option<String>> {
    let Some(path) = &options.password_file else {
        return Ok(env_var("INBOX_UI_PASSWORD")?.filter(|password| !password.is_empty()));
    };
    let password = input::decode("the password", &file::read("the password", path, MAX_TEXT)?)?;
    let problem = match password.trim_end_matches(['\r', '\n']) {
        "" => "contains no password",
        // A password with control characters could not be typed into a browser.
        password if password.contains(char::is_control) => "must contain only the password, in one line",
        password => return Ok(Some(password.into())),
    };
    Err(Failure::usage(format!("the file {} {problem}", echo_path(path))))
}
