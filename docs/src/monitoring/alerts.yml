# Prometheus alert rules. The guide's "Monitoring" page explains the metrics, and each rule's `runbook` annotation names
# the guide page that says what to do.
#
# Every instance reports its whole group's pending messages, so the rules aggregate with `max`.
#
# `increase` misses anything counted before an instance's first scrape, so the rules use the full value of a new
# counter: `counter unless counter offset 10m`.
groups:
  - name: inbox
    rules:
      - alert: InboxDeadLetters
        expr: max by (messaging_consumer_group_name) (inbox_pending_messages{inbox_state="dead"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook: runbooks/dead-letters.md
          summary: "{{ $labels.messaging_consumer_group_name }}: there are dead letters ({{ $value }})"
          description: >-
            These messages are not retried any more. First, find out why they failed:
            inbox pending list --by-error --group '{{ $labels.messaging_consumer_group_name }}'.
            Then fix the cause, and retry or discard the messages.

      - alert: InboxSlowRetries
        # Slow attempts are up to two hours apart, so this window keeps the alert firing between them.
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_slow_retries_total unless inbox_slow_retries_total offset 130m)
            or increase(inbox_slow_retries_total[130m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: runbooks/messages-fail.md
          summary: "{{ $labels.messaging_consumer_group_name }}: messages have failed ten times"
          description: >-
            These messages are retried for up to a day, and then become dead letters. First, find out whether and why
            they still fail: inbox pending list --waiting --by-error --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxNoConsumer
        # A consumer finds such messages once a minute, so `max_over_time` keeps a restart from resetting the wait.
        expr: max by (messaging_consumer_group_name) (max_over_time(inbox_no_consumer[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook: runbooks/stuck-key.md#no-consumer
          summary: "{{ $labels.messaging_consumer_group_name }}: messages wait for a consumer that can run them"
          description: >-
            Nothing is lost, but no instance with their route and source has run them. First, find out what they need:
            inbox pending list --no-consumer --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxKeyBlocked
        # A waiting message gets half an hour, because its handler may have postponed it on purpose. That does not apply
        # while messages have failed ten times.
        expr: >-
          max by (messaging_consumer_group_name) (inbox_blocked_keys_age_seconds{inbox_state="dead"}) > 0
          or max by (messaging_consumer_group_name) (inbox_blocked_keys_age_seconds{inbox_state="waiting"}) > 1800
          or max by (messaging_consumer_group_name) (inbox_blocked_keys_age_seconds{inbox_state="waiting"}) > 0
          and on (messaging_consumer_group_name) (
            (inbox_slow_retries_total unless inbox_slow_retries_total offset 30m) > 0
            or increase(inbox_slow_retries_total[30m]) > 0
          )
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook: runbooks/stuck-key.md
          summary: "{{ $labels.messaging_consumer_group_name }}: an ordering key is blocked"
          description: >-
            Later messages with the key wait behind a dead letter, or behind a message that keeps failing, keeps being
            postponed or has no consumer. Nothing is lost, but a dead letter waits for you. First, find the message:
            inbox pending list --blocked --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxWaitingMessagesGrow
        expr: max by (messaging_consumer_group_name) (delta(inbox_pending_messages{inbox_state="waiting"}[30m])) > 10
        for: 15m
        labels:
          severity: warning
        annotations:
          runbook: runbooks/messages-fail.md
          summary: "{{ $labels.messaging_consumer_group_name }}: the retry backlog is growing"
          description: >-
            Messages fail faster than their retries succeed. First, look for the most frequent error in the
            consumer's warnings with the code message_failed. Usually, a service or a table that the handler needs is
            missing. For an outbox, check its relay and the broker. Messages that were enqueued with a delay also count.

      - alert: InboxNothingSucceeds
        # A single bad message fails at most twelve times in ten minutes by default, which should not page anyone.
        expr: >-
          sum by (messaging_consumer_group_name) (
            (messaging_client_consumed_messages_total{inbox_outcome="failed"}
              unless messaging_client_consumed_messages_total{inbox_outcome="failed"} offset 10m)
            or increase(messaging_client_consumed_messages_total{inbox_outcome="failed"}[10m])
          ) > 20
          unless sum by (messaging_consumer_group_name) (
            (messaging_client_consumed_messages_total{inbox_outcome="processed"}
              unless messaging_client_consumed_messages_total{inbox_outcome="processed"} offset 10m)
            or increase(messaging_client_consumed_messages_total{inbox_outcome="processed"}[10m])
          ) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook: runbooks/messages-fail.md
          summary: "{{ $labels.messaging_consumer_group_name }}: all messages are failing"
          description: >-
            No message was processed for ten minutes, although there were attempts. First, check whether a new version
            was deployed, and roll it back. Otherwise, read the consumer's warnings with the code message_failed.

      - alert: InboxHandledFailures
        # These messages count as processed and leave no dead letter, so no other rule fires for them. Raise the
        # threshold if some are normal for your service.
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_handled_failures_total unless inbox_handled_failures_total offset 15m)
            or increase(inbox_handled_failures_total[15m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: runbooks/messages-fail.md#handled-failures
          summary: "{{ $labels.messaging_consumer_group_name }}: failure handlers completed failed messages"
          description: >-
            These messages failed permanently, and there is no dead letter to retry. First, read the errors in the
            consumer's warnings with the code failure_handled. If a bug or an outage causes them, pause the group.

      - alert: InboxLeasesLost
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_lost_leases_total unless inbox_lost_leases_total offset 15m)
            or increase(inbox_lost_leases_total[15m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: runbooks/repeated-effect.md
          summary: "{{ $labels.messaging_consumer_group_name }}: consumers lost the lease on their messages"
          description: >-
            Another consumer may have repeated calls to other services, such as payments. First, check whether a
            consumer was frozen or out of CPU time, or could not reach the database. If neither is the case, use longer
            leases.

      - alert: InboxMessageNotStored
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_not_stored_total unless inbox_not_stored_total offset 15m)
            or increase(inbox_not_stored_total[15m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: runbooks/messages-fail.md#too-large-to-store
          summary: "{{ $labels.messaging_consumer_group_name }}: the store rejects a failed message"
          description: >-
            First, read the consumer's errors, which name the message and the limit of the database. With the code
            message_not_stored, the broker keeps the message, and later ones with its ordering key wait. With
            dead_letter_payload_dropped, the payload is gone and some effects may be stored.

      - alert: InboxOutOfOrder
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_out_of_order_total unless inbox_out_of_order_total offset 15m)
            or increase(inbox_out_of_order_total[15m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: runbooks/repeated-effect.md#out-of-order-messages
          summary: "{{ $labels.messaging_consumer_group_name }}: messages may be out of order"
          description: >-
            No effect is lost or repeated. First, read the consumer's warnings with a code that starts with
            out_of_order, and check the data that belongs to these messages.

      - alert: InboxStoreUnavailable
        # `max_over_time` keeps a brief recovery from resetting the five-minute wait.
        expr: max by (messaging_consumer_group_name) (max_over_time(inbox_outages{inbox_server="store"}[2m])) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook: runbooks/store-unavailable.md
          summary: "{{ $labels.messaging_consumer_group_name }}: the store is unavailable"
          description: >-
            Some or all messages wait, and none is lost. First, run "inbox check", and read the consumer's
            warnings, such as those with the code store_unavailable or store_full.

      - alert: InboxBrokerUnavailable
        # `max_over_time` keeps a brief recovery from resetting the five-minute wait.
        expr: max by (messaging_consumer_group_name) (max_over_time(inbox_outages{inbox_server="broker"}[2m])) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook: runbooks/broker-unavailable.md
          summary: "{{ $labels.messaging_consumer_group_name }}: the broker is unavailable"
          description: >-
            No messages arrive, or those of an outbox wait in the store. First, read the warnings with the code
            broker_unavailable.

      - alert: InboxPaused
        # A pause survives restarts, so `max_over_time` keeps a restart from resetting the one-hour wait.
        expr: max by (messaging_consumer_group_name) (max_over_time(inbox_paused[5m])) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          runbook: runbooks/pause.md
          summary: "{{ $labels.messaging_consumer_group_name }}: paused for an hour"
          description: >-
            The group's messages wait, and the broker may delete old ones. First, find out who paused the group. Once
            the reason for the pause is resolved, run:
            inbox resume --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxNotPublished
        # If a relay is running, old messages are either delayed on purpose or covered by InboxStoreUnavailable,
        # InboxBrokerUnavailable, InboxDestinationMissing or InboxPaused.
        expr: >-
          max by (messaging_consumer_group_name) (
            inbox_pending_age_seconds{messaging_consumer_group_name=~".+-outbox", inbox_state=~"waiting|running"}
          ) > 600
          unless max by (messaging_consumer_group_name) (inbox_relays) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          runbook: runbooks/not-published.md
          summary: "{{ $labels.messaging_consumer_group_name }}: outbox messages are not being published"
          description: >-
            The oldest outbox message is {{ $value | humanizeDuration }} old, and no relay is running. Nothing is lost.
            First, check that a process calls "run" on the outbox's relay, and read its last errors.

      - alert: InboxDestinationMissing
        # `max_over_time` keeps a restart from resetting the wait. A relay can take two minutes to learn that another has
        # published the messages.
        expr: max by (messaging_consumer_group_name) (max_over_time(inbox_missing_destinations[2m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook: runbooks/not-published.md
          summary: "{{ $labels.messaging_consumer_group_name }}: a topic, stream or binding is missing"
          description: >-
            Outbox messages wait for it, and so do later ones with their ordering keys. Nothing is lost, and the relay
            resumes once it exists. First, find out what is missing:
            inbox pending list --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxIdConflicts
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_id_conflicts_total unless inbox_id_conflicts_total offset 15m)
            or increase(inbox_id_conflicts_total[15m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: runbooks/not-published.md#id-conflicts
          summary: "{{ $labels.messaging_consumer_group_name }}: different messages have the same id"
          description: >-
            The later ones were not enqueued or sent. First, find the error in the application's log or dead letters.
            Then give each message its own id.

      - alert: InboxDifferingDuplicates
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_differing_duplicates_total unless inbox_differing_duplicates_total offset 15m)
            or increase(inbox_differing_duplicates_total[15m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: runbooks/dead-letters.md#different-payload
          summary: "{{ $labels.messaging_consumer_group_name }}: messages reuse an id with a different payload"
          description: >-
            They have not run, and are kept as dead letters. First, find out whether they are different events, because
            retrying a duplicate repeats its effect.

      - alert: InboxPurgeBehind
        # Allows a margin of half the retention, clamped to between an hour and a day. An instance's shards take turns
        # reporting, so the rule uses the maximum over 20 minutes.
        expr: >-
          max by (messaging_consumer_group_name) (
            max_over_time(inbox_oldest_record_age_seconds[20m]) - inbox_retention_seconds
            > clamp(inbox_retention_seconds / 2, 3600, 86400)
          )
        for: 1h
        labels:
          severity: warning
        annotations:
          runbook: runbooks/old-records.md
          summary: "{{ $labels.messaging_consumer_group_name }}: old records are not being purged"
          description: >-
            The oldest record has outlived the retention by {{ $value | humanizeDuration }}, so the table grows. First,
            look for an old open checkpoint: inbox checkpoints --group '{{ $labels.messaging_consumer_group_name }}'.
            If there is none, the purge fails or is too slow: look for the warning with the code purge_failed.

      - alert: InboxCommitsLost
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_checkpoint_reread_total unless inbox_checkpoint_reread_total offset 15m)
            or increase(inbox_checkpoint_reread_total[15m])
          ) > 0
        labels:
          severity: warning
        annotations:
          runbook: restore.md
          summary: "{{ $labels.messaging_consumer_group_name }}: the database has lost commits, and their messages run again"
          description: >-
            This follows a restore or a failover. The consumer writes the effects in the database again, and may repeat
            those outside it. First, read its warnings with the code commits_lost, and check the other data of that
            time.

      - alert: InboxGapNotChecked
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_checkpoint_unchecked_total unless inbox_checkpoint_unchecked_total offset 15m)
            or increase(inbox_checkpoint_unchecked_total[15m])
          ) > 0
        labels:
          severity: critical
        annotations:
          runbook: runbooks/missing-effects.md
          summary: "{{ $labels.messaging_consumer_group_name }}: effects may be missing"
          description: >-
            The broker counts messages as acknowledged that the consumer cannot account for. First, read its errors
            whose code begins with possible_loss. If the database was restored or has failed over, their field "reason"
            decides what to do.

      - alert: InboxReplaySkipped
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_checkpoint_skipped_total unless inbox_checkpoint_skipped_total offset 15m)
            or increase(inbox_checkpoint_skipped_total[15m])
          ) > 0
        labels:
          severity: info
        annotations:
          runbook: runbooks/replay.md
          summary: "{{ $labels.messaging_consumer_group_name }}: the broker replays finished messages, which are skipped"
          description: >-
            No effect is repeated. First, find out who has rewound the subscription, or why the broker has lost its position.
            If the messages should be processed again, see "Reprocess messages" in the runbook.

      - alert: InboxTimerLate
        expr: max by (messaging_consumer_group_name) (inbox_timers_lateness_seconds) > 600
        labels:
          severity: warning
        annotations:
          runbook: runbooks/stuck-key.md#late-timer
          summary: "{{ $labels.messaging_consumer_group_name }}: a timer or a scheduled run is late"
          description: >-
            The timer or run is {{ $value | humanizeDuration }} overdue. After an outage, this alert clears on its own.
            Otherwise, first check why its message is waiting:
            inbox pending list --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxTimersPaused
        # A pause survives restarts, so `max_over_time` keeps a restart from resetting the one-hour wait.
        expr: >-
          max by (messaging_consumer_group_name) (max_over_time(inbox_timers_paused[5m])) > 0
          unless max by (messaging_consumer_group_name) (max_over_time(inbox_timers_in_doubt[5m])) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          runbook: runbooks/pause.md
          summary: "{{ $labels.messaging_consumer_group_name }}: the timers have been paused for an hour"
          description: >-
            No timer fires, and no schedule runs. First, find out who paused them. Once the reason for the pause is
            resolved, run:
            inbox timers resume --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxTimersInDoubt
        # The pause survives restarts, so `max_over_time` keeps a restart from clearing the alert.
        expr: max by (messaging_consumer_group_name) (max_over_time(inbox_timers_in_doubt[5m])) > 0
        labels:
          severity: critical
        annotations:
          runbook: runbooks/replay.md
          summary: "{{ $labels.messaging_consumer_group_name }}: the timers wait for lost messages in doubt"
          description: >-
            No timer fires, and no schedule runs, until each of those dead letters has been rerun or discarded. First,
            find out whether the database was restored, and list them:
            inbox pending list --by-error --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxLongHold
        expr: max by (messaging_consumer_group_name) (inbox_limits_hold_seconds) > 600
        labels:
          severity: warning
        annotations:
          runbook: runbooks/stuck-key.md#rate-limit-on-hold
          summary: "{{ $labels.messaging_consumer_group_name }}: a rate limit is on a long hold"
          description: >-
            The affected messages wait for another {{ $value | humanizeDuration }}. First, read the handler's reason:
            inbox holds --group '{{ $labels.messaging_consumer_group_name }}'.

      - alert: InboxRunsSkipped
        expr: >-
          sum by (messaging_consumer_group_name) (
            (inbox_schedules_skipped_total unless inbox_schedules_skipped_total offset 15m)
            or increase(inbox_schedules_skipped_total[15m])
          ) > 0
        labels:
          severity: info
        annotations:
          runbook: runbooks/stuck-key.md#late-timer
          summary: "{{ $labels.messaging_consumer_group_name }}: a schedule has skipped runs"
          description: >-
            Its policy or an operator may want that, but an outage can also be the cause. First, look for
            the codes schedule_runs_skipped and schedule_removed, and for "skipping" at level INFO, in the consumers'
            logs.
