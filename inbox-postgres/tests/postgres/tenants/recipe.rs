//! The wrapper in `docs/src/stores/postgres-tenants.md`. A test compares the two.

use inbox_consumer::Next;
use inbox_core::{BoxError, Error, Message};
use inbox_postgres::{PostgresTx, sqlx};

pub(super) async fn set_scope(
    tx: &mut PostgresTx,
    message: &Message,
    next: Next<'_, PostgresTx>,
) -> Result<(), BoxError> {
    let (role, tenant, schema) = if message.subject.starts_with("admin.") {
        ("billing", "", "public".to_owned())
    } else {
        let tenant = message.headers.get("Tenant");
        let tenant = tenant.ok_or_else(|| Error::poison("the Tenant header is missing"))?;
        ("billing_tenant", tenant, format!("tenant_{tenant}"))
    };
    // `true` makes a setting last until the transaction ends, like `SET LOCAL`. The cast fails for an unknown schema,
    // which `search_path` would silently skip.
    let set = "SELECT set_config('role', $1, true), set_config('app.tenant', $2, true),
                      set_config('search_path', quote_ident($3)::regnamespace || ', public', true)";
    let set = sqlx::query(set).bind(role).bind(tenant).bind(schema);
    set.execute(&mut **tx).await?;
    next.run(tx).await
}
