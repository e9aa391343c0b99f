-- Lists up to `:limit` named lanes that have waiting messages, in descending order.

-- name: last_lanes
{lanes_from(true)}

-- name: lanes_before
{lanes_from(p.lane COLLATE "POSIX" < :before)}

-- Jumps from lane to lane with one index lookup each.
-- name: lanes_from(start)
WITH RECURSIVE found (number, lane) AS (
    SELECT 1, {last_named_lane({start})}
    UNION ALL
    SELECT number + 1, {last_named_lane(p.lane COLLATE "POSIX" < found.lane)} FROM found
    WHERE lane IS NOT NULL AND number < :limit
)
SELECT lane FROM found WHERE lane IS NOT NULL AND number <= :limit

-- Like `lanes_before`, for a group with scan bounds. `:known` has the lanes with their own floors, in descending order,
-- and an empty floor means none. Each step goes to the next known lane, unless another lane comes first. The search for
-- that other lane stays between two known ones, so it never passes a backlog.
-- name: lanes_within_bounds
WITH RECURSIVE found (lane, next, is_waiting) AS (
    SELECT :before::text COLLATE "POSIX", 1, false
    UNION ALL
    SELECT coalesce(other, known) COLLATE "POSIX", next + (other IS NULL)::int, other IS NOT NULL OR (
        SELECT true FROM {pending} p WHERE {is_ready} AND p.lane COLLATE "POSIX" = known
            AND p.available_at >= {floor(nullif((:known_floors::text[])[found.next], '')::bigint)}
        ORDER BY p.available_at DESC LIMIT 1)
    FROM found, LATERAL (
        SELECT (:known::text[])[found.next] AS known, {last_named_lane(
            p.lane COLLATE "POSIX" < found.lane AND p.lane COLLATE "POSIX" > coalesce((:known::text[])[found.next], '')
            AND p.available_at >= {time(:other_floor::bigint)})} AS other
        OFFSET 0) AS step
    WHERE coalesce(other, known) IS NOT NULL
)
SELECT lane FROM found WHERE is_waiting LIMIT :limit
