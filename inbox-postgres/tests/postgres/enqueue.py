"""Enqueues the lines of standard input by SQL. Each line is [id, key, payload] in JSON."""

import json
import sys

import psycopg2


def main(url: str, schema: str) -> None:
    connection = psycopg2.connect(url, options=f"-c search_path={schema}")
    for line in sys.stdin:
        message_id, key, payload = json.loads(line)
        with connection, connection.cursor() as cursor:
            cursor.execute(
                "SELECT inbox_enqueue('billing', %s, 'orders', %s, ordering_key => %s)",
                (message_id, payload, key),
            )
            (is_new,) = cursor.fetchone()
        print(json.dumps(is_new), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
