"""The counters that `dep2p check` leaves out on purpose."""

HARMLESS = (
    # The author sends directly what the mesh has not delivered.
    "delivery_mesh_lanes_stalled delivery_mesh_messages_dropped",
    # The leaf keeps these messages and serves their readers itself, or they have arrived after all.
    "delivery_uploads_failed delivery_cursors_malformed delivery_parcels_malformed delivery_messages_acknowledged_late",
    # The subscriptions arrive a little later, and the log says so. A member that stays silent is named as down.
    "pubsub_flushes_skipped pubsub_flushes_unanswered",
    # Any stranger can cause these, and the limits behind them protect the members.
    "clocks_refused control_dashboard_refused_* control_tls_handshake_failed control_tls_token_wrong",
    "host_connections_replaced_per_peer_max host_dial_address_malformed host_dial_back_*",
    "host_dial_back_refused_address host_dial_back_rejected host_dial_back_timeout host_discovery_*_found",
    "host_hole_punch_answered_failed host_hole_punch_crashed host_hole_punch_dropped_upgrades_max",
    "host_hole_punch_failed host_hole_punch_not_agreed host_hole_punch_not_ready host_hole_punch_refused_*",
    "host_hole_punch_refused_both_begin host_hole_punch_refused_direct host_identify_failed host_identify_push_failed",
    "host_identify_push_refused_rate host_identify_signed_record_refused host_inbound_dropped_pending_max",
    "host_inbound_handshake_failed host_inbound_handshake_timeout host_inbound_quic_dropped_*",
    "host_inbound_quic_dropped_junk host_inbound_quic_dropped_pending_max host_inbound_quic_dropped_short",
    "host_inbound_quic_ended_memory host_inbound_quic_failed host_inbound_quic_handshake_timeout",
    "host_inbound_quic_malformed host_inbound_quic_refused host_inbound_refused_blocked",
    "host_inbound_stream_malformed_negotiation host_inbound_stream_negotiation_timeout",
    "host_inbound_stream_refused_memory host_inbound_stream_refused_protocol host_inbound_stream_refused_streams_max",
    "host_lossy_path_refused host_lossy_path_refused_rate host_mux_control_rate_exceeded",
    "host_mux_streams_refused_backlog host_mux_streams_refused_limit host_mux_streams_refused_memory",
    "host_mux_violations host_observed_addresses_dropped_* host_observed_addresses_dropped_malformed",
    "host_observed_addresses_dropped_relayed host_observed_addresses_dropped_transport",
    "host_peerstore_address_dropped_full host_peerstore_address_malformed host_peerstore_peer_dropped_full",
    "host_peerstore_protocols_dropped_full host_ping_stream_refused host_pings_delayed",
    "host_relay_inbound_refused_no_reservation host_relay_refused_* host_relay_refused_circuits_rate",
    "host_relay_refused_malformed host_relay_refused_no_reservation host_relay_refused_over_relay",
    "host_relay_refused_stranger host_relay_refused_target_failed host_relay_refused_timeout",
    "host_relay_refused_unexpected host_relay_refused_unread host_resources_ended_* host_resources_ended_connection",
    "host_resources_refused_* host_resources_refused_protocol host_stream_handler_gave_up host_upgrade_*",
    "host_upgrade_muxer_failed host_upgrade_muxer_timeout host_upgrade_security_failed host_upgrade_security_timeout",
    "mqtt_connections_denied",
    "messaging_notifies_dropped_not_member nsq_tls_handshakes_failed realm_admission_refused realm_discovered_dropped",
    "realm_discovered_paused realm_handshake_dropped_busy realm_handshake_failed realm_handshake_failed_protocol",
    "realm_handshake_refused_busy realm_handshake_refused_rate realm_not_in_realm realm_stranger_refused",
    # Networks fail, and the node tries again or takes another path. If a member stays out of reach, the findings
    # `members_down`, `cut_off` and `limited_relay` name it.
    "clocks_readings_failed clocks_readings_failed_malformed clocks_readings_failed_not_supported",
    "delivery_links_open_failed host_connection_close_failed host_connections_ended_relay_limit",
    "host_datagrams_too_large host_dial_attempt_given_up host_dial_failed host_discovery_*_ended",
    "host_discovery_*_failed host_inbound_connections_limited host_liveness_lost host_liveness_not_supported",
    "host_mux_* host_mux_resets_buffer_full host_mux_resets_in host_mux_resets_lingering host_mux_resets_no_reader",
    "host_port_mapping_answers_malformed host_port_mapping_forgotten host_port_mapping_log_lines_dropped",
    "host_port_mapping_lost host_port_mapping_refused host_reachability_tests_* host_reconnect_failed",
    "host_relay_circuit_ended_* host_relay_circuit_ended_bytes host_relay_circuit_ended_memory",
    "host_relay_circuit_ended_silent host_relay_circuit_ended_time host_relay_limit_reached",
    "host_relay_members_refused_* host_relay_members_refused_circuits_rate host_relay_members_refused_malformed",
    "host_relay_members_refused_no_reservation host_relay_members_refused_over_relay",
    "host_relay_members_refused_stranger host_relay_members_refused_target_failed",
    "host_relay_members_refused_unexpected host_relay_reservation_failed host_relay_reservation_lost",
    "messaging_links_open_failed messaging_responses_dropped_link_ended messaging_streams_lost nsq_connections_broken",
    "nsq_listings_failed pubsub_dials_dropped_busy pubsub_dials_failed pubsub_messages_dropped_peer_gone",
    "pubsub_px_peers_malformed pubsub_px_records_refused pubsub_router_drop_rpc_of_an_unknown_peer",
    "pubsub_router_px_refused pubsub_router_stream_given_up pubsub_rpcs_dropped_stream_ended pubsub_streams_lost",
    "pubsub_streams_moved_from_dead pubsub_streams_not_supported pubsub_streams_open_failed",
    "pubsub_streams_refused_by_peer_* pubsub_streams_refused_limited_relay pubsub_streams_refused_not_member",
    "pubsub_streams_reset_unexpected_data realm_ledger_link_broken realm_ledger_link_refused realm_ledger_link_slow",
    "realm_link_errors_received realm_link_failures realm_link_refused realm_link_surplus realm_probes_failed",
    "sessions_links_lost topic_groups_group_readers_not_reached",
    # Nothing is lost: the protocol sends or asks again, or it dropped a duplicate or an entry of a cache.
    "delivery_links_refused_per_peer_max delivery_messages_dropped_draining delivery_messages_dropped_link_ended",
    "delivery_topic_questions_forgotten messaging_links_refused_per_peer_max pubsub_ihave_passed_over_busy",
    "pubsub_router_backoffs_evicted pubsub_router_broken_promise",
    "pubsub_router_drop_answer_to_a_graft_flood pubsub_router_drop_control_flood",
    "pubsub_router_drop_gossip_of_a_low_score pubsub_router_drop_idontwant_flood pubsub_router_drop_ihave_flood",
    "pubsub_router_drop_iwant_denied pubsub_router_drop_iwant_flood pubsub_router_drop_iwant_repeated",
    "pubsub_router_drop_peer_gated pubsub_router_mcache_evicted pubsub_router_seen_evicted",
    "pubsub_router_stream_reset_control_flood pubsub_router_verdict_too_late pubsub_router_wanted_evicted",
    "pubsub_rpcs_dropped_*_queue_full queue_refused_moved queues_answers_dropped_late queues_consumers_stalled",
    "queues_deliveries_dropped_late queues_deliveries_not_taken queues_distributed_waited_in_key_queue",
    "queues_failovers queues_links_refused_per_peer_max queues_partitions_lost queues_publishes_held_back",
    "queues_receives_not_ended queues_results_dropped_late queues_shards_lost queues_terms_lost realm_claims_full",
    "realm_digest_held_back realm_gossip_dropped_slow realm_ledger_entry_* realm_record_not_passed_on_rate",
    "realm_want_full realm_want_introducer_full sessions_duplicates_dropped sessions_early_dropped",
    "sessions_links_refused_per_peer_max store_tidies_failed traces_refused_busy",
    # Fair turns and flow control: a fast sender waits for milliseconds, and loses nothing.
    "messaging_links_paused messaging_links_waited_for_turn pubsub_peers_held_control_rate",
    "pubsub_router_peer_held_control_rate pubsub_rpc_turns_waited",
    # The caller or the peer gets an error with the cause, and no limit of this node is involved: a missing right or
    # handler, a timeout that the caller chose, an exception in a handler, a malformed call. Refusals by a limit are
    # counted as quota_refused_… too, and shown.
    "control_link_calls_refused control_link_protocol_errors control_queue_results_refused",
    "control_streams_reset_unattached control_token_denied delivery_handlers_failed delivery_messages_denied",
    "delivery_messages_rejected gathers_answers_* gathers_answers_malformed gathers_own_answers_*",
    "gathers_own_answers_late messaging_handlers_failed messaging_links_refused_* messaging_links_refused_by_peer",
    "messaging_links_refused_not_member messaging_requests_abandoned messaging_requests_refused_*",
    "messaging_requests_timed_out messaging_streams_aborted_* messaging_streams_refused_*",
    "messaging_streams_refused_not_member network_reports_refused_size nsq_connections_refused nsq_errors nsq_errors_*",
    "mqtt_connections_timed_out mqtt_messages_expired",
    "mqtt_messages_dropped_late_start delivery_messages_missed_at_restart",  # among the losses
    "delivery_messages_missed_without_seat",  # among the losses
    "delivery_messages_expired_in_seat delivery_messages_dropped_program_gone",  # among the losses
    "mqtt_messages_dropped_by_operator mqtt_messages_dropped_clock_set",  # among the losses, until it is acknowledged
    "nsq_http_* pubsub_publishes_refused_no_peers pubsub_publishes_refused_validator queue_refused_lock_lost",
    "queue_refused_not_in_flight queue_rejected queues_links_refused_by_peer queues_links_refused_not_started",
    "queues_refused_* queues_results_refused services_tries_failed_* sessions_bound_expired sessions_failed",
    "sessions_gaps sessions_handlers_failed sessions_refused_* sessions_refused_denied sessions_resets flow_*",
    "traces_refused_declined traces_refused_denied",
    # The operator or the program has asked for it: a removal, a validator's verdict, a filter, a queue that holds
    # nothing without a channel, a topic that was left, a node that stops.
    "messaging_drain_abandoned messaging_notifies_dropped_draining messaging_stream_items_dropped_closing",
    "pubsub_messages_dropped_author_shut_out pubsub_router_drop_message_of_a_topic_not_joined",
    "pubsub_router_drop_subscription_denied pubsub_router_drop_subscription_filtered",
    "pubsub_router_drop_subscription_to_a_pattern pubsub_router_graft_of_a_topic_not_joined pubsub_router_rejected_*",
    "queue_dropped_author_removed queue_dropped_no_channel",
    # What a peer sent was malformed or forged, so no honest sender loses a message. Its score or its link ends that.
    "messaging_frames_skipped_extension messaging_notifies_dropped_behind_violation pubsub_disconnect_hints_*",
    "pubsub_rejected_invalid_mac pubsub_rejected_invalid_signature pubsub_router_drop_malformed_rpc",
    "pubsub_rpcs_malformed",
    # The same event has a second counter that is shown, here or on the peer that drops.
    "control_lagged_* control_lagged_topics messaging_links_cut_answers_unread messaging_responses_dropped_unread",
    "nsq_publishes_waited pubsub_messages_dropped_by_peer pubsub_peers_found_slow pubsub_router_drop_peer_queue_full",
    "queues_publishes_refused_overloaded trace_drops_reported trace_write_errors",
    # The finding `loop_blocked` shows these.
    "host_loop_blocked host_loop_blocked_ms host_loop_delay_max_ms pubsub_router_heartbeats_missed",
    # The finding `failed` shows these, on the sender, once a message has expired.
    "delivery_messages_expired delivery_messages_failed delivery_messages_left_no_handler",
    "delivery_messages_left_no_subscription",
    # A finding about its channel shows it, also after a restart.
    "queue_out_of_order",
    # The finding `dead_letters` shows these.
    "queue_dead queues_messages_undeliverable",
    # The finding `store` shows these while the store fails.
    "queues_owner_checks_failed store_commits_failed store_commits_in_doubt store_publishes_failed",
    # The finding `problem` names a clone, a ledger that is behind, and a member that brings too many records. A stale
    # record is a duplicate.
    "host_inbound_refused_own_identity realm_record_*",
    # The finding `problem` shows the state that these come from.
    "realm_ledger_signing_failed realm_save_failures realm_witnesses_too_few",
    # Addresses of peers are learnt again, and a full disk has its own finding.
    "host_peerstore_file_damaged host_peerstore_save_failed",
    # A bug or a subscriber's exception ends one task, and is logged with its traceback. No limit has dropped anything.
    "host_connection_crashed host_dial_crashed host_event_subscriber_failed host_inbound_crashed",
    "host_loopback_receiver_failed host_mux_receiver_failures host_stream_handler_failed",
    "messaging_links_failed_internally pubsub_streams_failed_internally realm_subscriber_failures",
    # These count no drop; only their names are made at run time.
    "control_event_member_* nsq_topic_*",
)
"""Names, separated by blanks; here ``*`` only stands for a part that is made at run time. On the public network
(``public_pubsub_…``) strangers can raise every counter, so all are harmless but those that `SHOWN` names."""
