"""Usage: producer.py URL QUEUE orders|headers|unreadable. Publishes with another client than the library's."""

import sys
from decimal import Decimal

import pika

url, queue, what = sys.argv[1:]
with pika.BlockingConnection(pika.URLParameters(url)) as connection:
    channel = connection.channel()
    channel.confirm_delivery()

    def publish(number, **properties):
        channel.basic_publish("", queue, str(number), pika.BasicProperties(**properties), mandatory=True)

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
    elif what == "unreadable":
        publish(0, message_id=b"\xff")
