//! Shard keys, records on the shard of their effects, and reads through several routers.

use inbox_core::{Checkpoints, ErrorKind, Inbox, NewMessage, Transactions, Upkeep};
use inbox_mongodb::mongodb::bson::{Bson, Uuid, doc};
use inbox_mongodb::{MongoInbox, id_beside, stored_id};
use inbox_test_servers::{MongoDbCluster, unique_name};

use crate::place::{CLUSTER, HasRun, Place, TIMEOUT, WAIT, assert_says, id, open, process};

#[tokio::test]
async fn wrong_shard_key_is_refused_before_and_after_setup() {
    let place = Place::at(CLUSTER.url(&unique_name())).await;
    place.shard("inbox_events", doc! { "at": 1 }).await.unwrap();
    let inbox = Inbox::new(place.store(), "billing").unwrap();
    let words = ["\"_id.id\"", "reshardCollection"];
    let error = inbox.setup().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema, "{error:#}");
    assert_says(error, &words);
    assert_says(process(&inbox, "a").await.unwrap_err(), &words);
    assert_says(inbox.store().check().await.unwrap(), &words);

    let place = Place::at(CLUSTER.url(&unique_name())).await;
    place.shard("inbox_pending", doc! { "state": 1 }).await.unwrap();
    assert_says(place.store().setup().await.unwrap_err(), &["unshardCollection"]);

    let place = Place::at(CLUSTER.url(&unique_name())).await;
    let inbox = place.inbox().await;
    for (collection, key) in [
        ("inbox_events", doc! { "at": 1 }),
        ("inbox_events", doc! { "_id.id": 1, "by": 1 }),
        ("inbox_pending", doc! { "state": 1 }),
        ("inbox_checkpoints", doc! { "text": 1 }),
    ] {
        assert_says(place.shard(collection, key).await.unwrap_err().kind, &["unique"]);
    }
    place.shard("inbox_events", doc! { "_id.id": 1 }).await.unwrap();
    assert_eq!(inbox.store().check().await.unwrap().findings(), []);
}

/// Returns how many transactions the routers have committed, and how many of them on one shard.
async fn commits(cluster: &MongoDbCluster) -> (i64, i64) {
    let (mut all, mut on_one_shard) = (0, 0);
    for router in cluster.router_addresses() {
        let admin = open(&format!("mongodb://{router}/admin")).await;
        let status = admin.run_command(doc! { "serverStatus": 1 }).await.unwrap();
        let types = status
            .get_document("transactions")
            .unwrap()
            .get_document("commitTypes")
            .unwrap();
        let count = |name: &str| types.get_document(name).unwrap().get_i64("successful").unwrap();
        all += types.keys().map(|name| count(name)).sum::<i64>();
        on_one_shard += count("singleShard");
    }
    (all, on_one_shard)
}

/// The routers count all transactions, and a shard restarts, so this has its own cluster.
#[tokio::test(flavor = "multi_thread")]
async fn message_commits_on_the_shard_of_its_tenant() {
    let mut cluster = MongoDbCluster::start();
    let place = Place::at(cluster.url("shop")).await;
    let inbox = place.inbox().await;

    // As in the guide.
    let middle = Bson::from(Uuid::parse_str("80000000-0000-0000-0000-000000000000").unwrap());
    let zones = [
        ("shard0", Bson::MinKey, middle.clone()),
        ("shard1", middle, Bson::MaxKey),
    ];
    for (shard, ..) in &zones {
        place
            .admin(doc! { "addShardToZone": shard, "zone": shard })
            .await
            .unwrap();
    }
    for (collection, field) in [("inbox_events", "_id.id"), ("effects", "tenant")] {
        for (zone, min, max) in &zones {
            let namespace = format!("shop.{collection}");
            let range =
                doc! { "updateZoneKeyRange": namespace, "min": { field: min }, "max": { field: max }, "zone": zone };
            place.admin(range).await.unwrap();
        }
        place.shard(collection, doc! { field: 1 }).await.unwrap();
    }

    let before = commits(&cluster).await;
    for number in 0..60 {
        let tenant = id(&format!("tenant {}", number % 12));
        let outcome = inbox.process(id_beside(tenant, id(&number.to_string())), async |tx| {
            if number % 2 == 0 {
                tx.session().await?;
            }
            tx.collection("effects")
                .insert_one(doc! { "tenant": stored_id(tenant) })
                .await
        });
        assert!(outcome.await.unwrap().has_run());
    }
    let after = commits(&cluster).await;
    assert_eq!((after.0 - before.0, after.1 - before.1), (60, 60));
    for shard in 0..2 {
        let url = cluster.shard(shard).url("shop");
        let (records, effects) = Place {
            database: open(&url).await,
            url,
            writer: None,
        }
        .counts()
        .await;
        assert!(
            records == effects && records > 0,
            "{records} records and {effects} effects"
        );
    }

    let timeline = async |store: &MongoInbox| Some(store.read_checkpoints(inbox.group(), "").await.ok()?.timeline);
    let first = timeline(inbox.store()).await.unwrap();
    cluster.shard_mut(1).kill(0);
    cluster.shard_mut(1).start_again(0);
    WAIT.eventually("the timeline changes", async || {
        timeline(inbox.store()).await.is_some_and(|now| now != first)
    })
    .await;
}

#[test]
fn id_beside_an_owner_stays_the_same() {
    assert_eq!(
        id_beside(id("acme"), id("order-17")).to_string(),
        "53e7c1d1-853d-5842-b499-0dfc50871e83"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_see_the_commits_of_another_router_and_need_no_majority() {
    let cluster = MongoDbCluster::start_with([3, 1], "");
    let [first, second] = [0, 1].map(|router| format!("mongodb://{}/shop", cluster.router_addresses()[router]));
    let admin = open(&first).await.client().database("admin");
    let on_three_nodes = doc! { "enableSharding": "shop", "primaryShard": "shard0" };
    admin.run_command(on_three_nodes).await.unwrap();
    let (place, other) = (Place::at(first).await, MongoInbox::builder(open(&second).await));
    let writer = place.inbox().await;
    let reader = Inbox::new(other.build().unwrap(), "billing").unwrap();

    for number in 1..=20 {
        let (mut tx, message) = (
            writer.store().begin().await.unwrap(),
            NewMessage::new(number.to_string(), ""),
        );
        writer.enqueue(&mut tx, message.unwrap()).await.unwrap();
        writer.store().commit(tx).await.unwrap();
        assert_eq!(reader.count_pending().await.unwrap().waiting, number);
    }

    cluster.shard(0).stop_replication();
    let only_on_the_primary = doc! { "insert": "effects", "documents": [{}], "writeConcern": { "w": 1 } };
    place.database.run_command(only_on_the_primary).await.unwrap();
    let counts = tokio::time::timeout(TIMEOUT, writer.count_pending()).await;
    assert_eq!(counts.unwrap().unwrap().waiting, 20);
}
