"""Usage: producer.py URL QUEUE CASE. Publishes with another client than the library's."""

import sys
from decimal import Decimal

import pika

url, queue, what = sys.argv[1:]
with pika.BlockingConnection(pika.URLParameters(url)) as connection:
    channel = connection.channel()
    channel.confirm_delivery()

    def publish(number: int, exchange: str = "", key: str | bytes = queue, **properties: object) -> None:
        channel.basic_publish(exchange, key, str(number), pika.BasicProperties(**properties), mandatory=True)

    if what == "orders":
        # 200 orders, 20 duplicates, and two equal messages without an id.
        for number in [*range(200), *range(0, 200, 10)]:
            publish(number, message_id=f"order-{number}")
        publish(5)
        publish(5)
    elif what == "headers":
        headers = {
            "amqp-message-id": "not the property",
            "bytes": b"\xff\x00",
            "decimal": Decimal("-2.5"),
            "list": ["a", True],
            "none": None,
            "number": 2**40,
            "table": {"a": [1]},
        }
        publish(0, message_id="order-17", content_type="text/plain", timestamp=1700000000, headers=headers)
    elif what == "one unreadable":
        for number in range(41):
            publish(number, message_id=f"order-{number}", correlation_id=b"\xff" if number == 20 else "fine")
    elif what == "unreadable":
        nested: list[object] = []
        for _ in range(100):
            nested = [nested]
        channel.queue_bind(queue, "amq.topic", f"{queue}.*")
        publish(0, message_id=b"\xff")
        publish(1, message_id=b"\xfe")
        publish(2, "amq.topic", queue.encode() + b".\xff", message_id="2")
        publish(3, message_id="3", headers={b"a\xff": "name", "next": 7}, timestamp=5)
        publish(4, message_id="4", headers={"table": {b"\xff": None}, "next": 7})
        publish(5, message_id="5", headers={"nested": nested, "next": 7})
        publish(6, content_type=b"\xff")
    elif what == "large headers":
        publish(0, message_id="0", headers={"large": "x" * 100_000})
