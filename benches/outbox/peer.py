"""Copies the backlog to the table of nats-outbox, and prints the seconds that its relays need for it."""

import asyncio
import sys
import time

import nats
from nats_outbox.core.models import OutboxEvent
from nats_outbox.publishers.nats_publisher import NatsPublisher
from nats_outbox.relay.polling import PollingRelay
from nats_outbox.settings import OutboxSettings
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

COPY = """
    INSERT INTO outbox_events (event_id, subject, headers, payload, status, retry_count)
    SELECT event_id, subject, '{}', convert_from(payload, 'UTF8')::jsonb, 'pending', 0 FROM inbox_pending"""
HAS_WORK = "SELECT EXISTS (SELECT FROM outbox_events WHERE status = 'pending')"


async def main(nats_url: str, postgres_url: str, count: int) -> None:
    url = "postgresql+asyncpg://" + postgres_url.split("://")[1].split("?")[0]
    engine = create_async_engine(url, pool_size=count + 1)
    async with engine.begin() as conn:
        await conn.execute(text("DROP TABLE IF EXISTS outbox_events"))
        await conn.run_sync(OutboxEvent.__table__.create)
        await conn.execute(text(COPY))
        await conn.execute(text("ANALYZE outbox_events"))
    client = await nats.connect(nats_url)
    # 1,000 is the largest batch that it allows.
    settings = OutboxSettings(database_url=url, batch_size=1000, polling_interval=0.1)
    sessions = async_sessionmaker(engine, expire_on_commit=False)
    relays = [PollingRelay(sessions, NatsPublisher(client.jetstream()), settings) for _ in range(count)]

    start = time.perf_counter()
    running = asyncio.gather(*(relay.start() for relay in relays))
    async with engine.connect() as conn:
        while await conn.scalar(text(HAS_WORK)):
            await asyncio.sleep(0.05)
    print(time.perf_counter() - start)

    for relay in relays:
        await relay.stop()
    await running
    await client.close()
    await engine.dispose()


asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
