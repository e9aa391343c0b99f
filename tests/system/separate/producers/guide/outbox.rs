use inbox::NewMessage;

fn with_id_in(event: NewMessage, header: &str) -> NewMessage {
    let id = event.message.original_id.clone();
    event.header(header, id)
}

fn for_nest(event: NewMessage, pattern: &str, data: &serde_json::Value) -> inbox::Result<NewMessage> {
    event.with_json(&serde_json::json!({ "pattern": pattern, "data": data }))
}
