# Alert rules for flip; the README beside this file says what to do for each.
#
# Each cluster, and each site of a federation, is judged alone: give its targets a label `cluster` of
# their own, or a job of their own.
groups:
  - name: flip-page
    rules:
      - alert: FlipItemUnheld
        expr: min by (cluster, job) (flip_items_wrong{what="unheld"}) > 0
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} items are held by nobody"
          description: "All servers agree on it. Type `flip status` on any of them: it names the items and what to do."
      - alert: FlipItemHeldTwice
        expr: max by (cluster, job) (flip_items_wrong{what="held_twice"}) > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} items are held by two servers"
          description: "Longer than a handover takes. Type `flip items` on both sides: it names them."
      - alert: FlipItemUnclean
        expr: max by (cluster, job) (flip_items_wrong{what="unclean"}) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} items may still be where they should not be"
          description: "Nobody takes them until you make sure that they are released and type `flip confirm-released ITEM`. `flip items` names them."
      - alert: FlipNoQuorum
        expr: max by (cluster, job) (flip_quorum_seen) == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "no server sees a quorum"
          description: "Nothing moves if another server dies. Type `flip status` on any server that is up: it says how to go on."
      - alert: FlipOneMoreIsTooMany
        # A server that was drained or stopped in order does not count.
        expr: min by (cluster, job) (flip_items_exposed{by="trouble"}) > 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "if one more server dies, nobody takes {{ $value }} items"
          description: "Type `flip status` on any server: it says what is wrong on the others."
      - alert: FlipClusterMissing
        # Scraped, no daemon is reached; by textfile, all files are old.
        expr: >-
          max by (cluster, job) (up{job="flip"}) == 0
          or min by (cluster, job) (time() - last_over_time(node_textfile_mtime_seconds{file=~"(.*/)?flip\\.prom"}[1d])) > 180
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "no flip daemon sends metrics"
          description: "Either all are gone, or Prometheus does not reach them. Type `systemctl status flip` on a server."
  - name: flip-ticket
    rules:
      - alert: FlipNodeMissing
        # For a day, that is: a server that is taken out of service stays silent after that.
        expr: >-
          up{job="flip"} == 0
          or time() - last_over_time(node_textfile_mtime_seconds{file=~"(.*/)?flip\\.prom"}[1d]) > 180
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "no flip daemon on {{ $labels.instance }}"
          description: "Its items are elsewhere. Type `systemctl status flip` there; if the server is gone for good, type `flip server remove SERVER` on another one."
      - alert: FlipMemberDown
        expr: max by (cluster, job, server) (flip_member_up) == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.server }} is not up"
          description: "No server sees it. Start it; if it is gone for good, type `flip server remove {{ $labels.server }}`."
      - alert: FlipNodeIsolated
        expr: flip_quorum_seen == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} sees no quorum"
          description: "It takes nothing; what it holds goes by its `isolated`. Type `flip status` there: it names the servers that do not answer."
      - alert: FlipStandbyAway
        expr: min by (cluster, job) (flip_items_exposed{by="operator"}) > 0
        for: 4h
        labels: {severity: ticket}
        annotations:
          summary: "servers that could take {{ $value }} items are drained, stopped or standbys"
          description: "Type `flip status` on any server: it names them. `flip undrain SERVER` ends a drain; `passes_on` says that a check is for one server."
      - alert: FlipSiteDown
        expr: max by (cluster, job, site) (flip_site_up) == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "site {{ $labels.site }} is not up"
          description: "The other sites take its global items. Type `flip status` at another site: it says which one has what."
      - alert: FlipHooksFail
        expr: sum by (cluster, job, instance, system, action) (increase(flip_hook_failures_total[10m])) > 5
        labels: {severity: ticket}
        annotations:
          summary: "hooks of {{ $labels.system }} ({{ $labels.action }}) fail on {{ $labels.instance }}"
          description: "Type `flip status` there: it has the last error. After the repair, type `flip retry ITEM`."
      - alert: FlipAddressConflict
        expr: increase(flip_conflicts_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "a host outside the cluster uses an address of {{ $labels.instance }}"
          description: "Type `flip events` there: it names the address and the MAC address of that host."
      - alert: FlipConfigDiffers
        expr: max by (cluster, job) (flip_config_differs) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} servers run another config"
          description: "Type `flip members`: it names them."
      - alert: FlipViewsDiffer
        expr: max by (cluster, job) (flip_view_divergence_seconds) > 60
        labels: {severity: ticket}
        annotations:
          summary: "servers have not agreed for {{ $value | humanizeDuration }}"
          description: "Differences are repaired at once, so something keeps TCP from passing. Type `flip status`: it names the path."
      - alert: FlipFalseSuspicions
        expr: sum by (cluster, job) (increase(flip_false_suspicions_total[1h])) > 10
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} false suspicions in an hour"
          description: "Nobody was removed, but the network loses packets, or the profile is too fast for it. Type `flip members`: it has the loss of each path."
      - alert: FlipStalls
        expr: increase(flip_stalls_total[15m]) > 3
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} was stopped or starved {{ $value }} times"
          description: "A server that is late does not vote, because the fault may be its own. Type `flip events` there: it says how late it was."
      - alert: FlipDatagramsRefused
        expr: sum by (cluster, job, instance, reason) (increase(flip_datagrams_refused_total{reason=~"cluster|seal|sender|version"}[10m])) > 100
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} refuses datagrams: {{ $labels.reason }}"
          description: "Type `flip status` there: it says where they come from."
      - alert: FlipFailoverSlow
        # Not the total: a service waits for its stop_timeout, and then takes its time to start.
        expr: histogram_quantile(0.9, sum by (cluster, job, le) (increase(flip_failover_seconds_bucket{part="detection"}[1d]))) > 3
        labels: {severity: ticket}
        annotations:
          summary: "one in ten deaths goes unnoticed for longer than {{ $value | humanizeDuration }}"
          description: "Type `flip metrics | grep failover`: the parts say where the time goes."
