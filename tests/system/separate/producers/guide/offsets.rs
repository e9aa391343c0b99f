use inbox::postgres::{PostgresTx, sqlx};
use inbox::{BoxError, Message, Next};

async fn skip_old(tx: &mut PostgresTx, message: &Message, next: Next<'_, PostgresTx>) -> Result<(), BoxError> {
    let [topic, partition, offset] = message.origin.split('/').collect::<Vec<_>>()[..] else {
        return next.run(tx).await; // a timer or an enqueued message
    };
    // If your table has the next offset to read, compare with `>`.
    let select = sqlx::query("SELECT FROM offsets WHERE topic = $1 AND partition = $2 AND last_offset >= $3");
    let select = select.bind(topic).bind(partition.parse::<i32>()?).bind(offset.parse::<i64>()?);
    if select.fetch_optional(&mut **tx).await?.is_some() {
        return Ok(());
    }
    next.run(tx).await
}
