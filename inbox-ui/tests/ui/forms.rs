//! Presses the buttons of a page, as a browser without JavaScript does.

use axum::Router;

use crate::{Answer, get, post};

fn attribute(html: &str, name: &str) -> Option<String> {
    let (_, rest) = html.split('>').next()?.split_once(&format!(" {name}=\""))?;
    Some(rest.split('"').next()?.replace("&quot;", "\"").replace("&amp;", "&"))
}

/// Submits the first form with this button, with its hidden fields and those that are `typed`. Follows a redirect.
pub(crate) async fn press(router: &Router, page: &Answer, label: &str, typed: &[(&str, &str)]) -> Answer {
    let label = format!(">{label}</button>");
    page.assert_shows(&label);
    let form = page.body.split(&label).next().unwrap().rsplit("<form").next().unwrap();
    let button = form.rsplit("<button").next().unwrap();
    let setting = |name| attribute(button, &format!("form{name}")).or_else(|| attribute(form, name));
    let hidden = form.split(r#"<input type="hidden""#).skip(1);
    let hidden = hidden.map(|input| (attribute(input, "name").unwrap(), attribute(input, "value").unwrap()));
    let fields = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(hidden)
        .extend_pairs(typed)
        .finish();
    let action = setting("action").unwrap();
    if setting("method").as_deref() != Some("post") {
        return get(router, &format!("/{action}?{fields}")).await;
    }
    let answer = post(router, &format!("/{action}"), &fields).await;
    if answer.status.is_redirection() {
        get(router, &format!("/{}", answer.location())).await
    } else {
        answer
    }
}
