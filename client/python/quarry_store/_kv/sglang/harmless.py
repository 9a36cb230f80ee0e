"""The arguments of the supported releases of SGLang that are no part of a key. Every other argument counts.

Each either leaves the bytes of a page alone, or counts through its effect. A choice of kernel or batch size only
changes the rounding, as the other requests in a batch do.
"""

_GROUPS = (
    # The model's files and how they load. The weights and the configuration count by their content.
    """
    checkpoint_engine_wait_weights_before_ready context_length custom_weight_loader decrypted_config_file
    delete_ckpt_after_loading disable_normalize_embedding download_dir dtype engine_info_bootstrap_port
    inkling2_tool_call_author_name_mode json_model_override_args load_format model_checksum model_config_parser
    model_loader_extra_config model_path modelexpress_config modelopt_checkpoint_save_path modelopt_export_path
    remote_instance_weight_loader_backend remote_instance_weight_loader_seed_instance_ip
    remote_instance_weight_loader_seed_instance_service_port remote_instance_weight_loader_send_weights_group_ports
    remote_instance_weight_loader_start_seed_via_transfer_engine revision startup_weight_load_mode trust_remote_code
    weight_cache_mode weight_cache_socket weight_cache_timeout weight_cache_transport weight_loader_disable_mmap
    weight_loader_drop_cache_after_load weight_loader_prefetch_checkpoints weight_loader_prefetch_num_threads
    """,
    # Adapters. Their files count by their content, and SGLang's page hash has the adapter's ID.
    """
    device_lora_eviction_policy enable_lora enable_lora_overlap_loading experts_shared_outer_loras lora_backend
    lora_drain_wait_threshold lora_paths lora_strict_loading lora_target_modules lora_use_virtual_experts
    max_device_loras max_host_loras max_lora_chunk_size max_lora_rank
    """,
    # Requests and their media. The tokens are in the key.
    """
    admin_api_key allow_auto_truncate allow_local_media_files allow_private_media_hosts allowed_local_media_paths
    allowed_media_domains api_key asr_max_buffer_seconds asr_max_concurrent_sessions batch_notify_size chat_template
    checkpoint_prepare_on_startup completion_template constrained_json_disable_any_whitespace
    constrained_json_max_whitespace_cnt constrained_json_whitespace_pattern default_chat_template_kwargs
    detokenizer_worker_num disable_multimodal disable_tokenizer_batch_decode dynamic_batch_tokenizer_batch_size
    dynamic_batch_tokenizer_batch_timeout enable_broadcast_mm_inputs_process enable_cache_report
    enable_dynamic_batch_tokenizer enable_http2 enable_http_worker_reuseport enable_mm_global_cache enable_multimodal
    enable_prefix_mm_cache enable_response_store enable_ssl_refresh enable_streaming_session enable_strict_thinking
    enable_token_space_processor enable_tokenizer_batch_encode fastapi_root_path file_storage_path grpc_mode grpc_port
    grpc_response_timeout_secs grpc_worker_threads hf_chat_template_name host http2_initial_connection_window_size
    http2_max_concurrent_streams image_processor_backend incremental_streaming_output limit_mm_data_per_request
    media_url_max_file_size_mb media_url_timeout mm_attention_backend mm_enable_dp_encoder mm_feature_transport
    mm_global_cache_backend mm_io_worker_num mm_preprocess_cache_size_mb mm_processor_worker_num port
    preferred_sampling_params reasoning_parser return_input_ids return_output_ids sampling_defaults served_model_name
    sidecar sidecar_args skip_server_warmup skip_tokenizer_init ssl_ca_certs ssl_certfile ssl_keyfile
    ssl_keyfile_password stream_interval stream_response_default_include_usage strip_thinking_cache tokenizer_backend
    tokenizer_mode tokenizer_path tokenizer_worker_num tool_call_parser tool_server trust_mm_content_hashes
    trust_request_chat_template warmups weight_version
    """,
    # Sampling, and what a reply contains.
    """
    aux_hidden_state_capture dllm_fdfo enable_custom_logit_processor enable_draft_weights_cpu_backup enable_fp32_lm_head
    enable_memory_saver enable_mis enable_prefill_weight_versions enable_return_aux_hidden_states
    enable_return_hidden_states enable_return_indexer_topk enable_return_routed_experts enable_tf32_matmul
    enable_watermark enable_weights_cpu_backup return_aux_hidden_state_layer_ids return_hidden_states_mode
    sampling_mask_max_tokens watermark_algorithm watermark_config watermark_context_history_size
    watermark_context_window watermark_default_enabled watermark_enforce_all watermark_key watermark_key_b
    watermark_keys watermark_max_probability watermark_mixing_probability watermark_ngram_len watermark_num_candidates
    watermark_skip_first_ngram_calls
    """,
    # Speculation. The draft's weights count by their content.
    """
    spec_trace_dir speculative_accept_threshold_acc speculative_accept_threshold_single speculative_adaptive
    speculative_adaptive_config speculative_attention_mode speculative_boundary_reduction speculative_dflash_block_size
    speculative_dflash_draft_kv_ring speculative_dfly_block_size speculative_domino_candidate_pool_size
    speculative_draft_attention_backend speculative_draft_load_format speculative_draft_model_path
    speculative_draft_model_revision speculative_dsa_topk_backend speculative_dspark_align_verify_tokens_to_graph_tier
    speculative_dspark_block_size speculative_dspark_confidence_sts_path speculative_dspark_lm_head_dtype
    speculative_dspark_sps_table_path speculative_eagle_topk speculative_enable_w4a4_mxfp4_megamoe
    speculative_moe_a2a_backend speculative_moe_runner_backend speculative_ngram_capacity
    speculative_ngram_external_corpus_max_tokens speculative_ngram_external_corpus_path
    speculative_ngram_external_sam_budget speculative_ngram_match_type speculative_ngram_max_bfs_breadth
    speculative_ngram_max_trie_depth speculative_ngram_min_bfs_breadth speculative_num_draft_tokens
    speculative_num_steps speculative_token_map speculative_use_block_verification speculative_use_rejection_sampling
    uno_lora_path
    """,
    # Kernels and graphs.
    """
    attention_backend bf16_gemm_backend cuda_graph_backend_decode cuda_graph_backend_prefill cuda_graph_bs_decode
    cuda_graph_bs_prefill cuda_graph_config cuda_graph_max_bs_decode cuda_graph_max_bs_prefill
    cuda_graph_max_seq_len_prefill cuda_graph_persistence cuda_graph_persistence_config cuda_graph_prefill_max_context
    debug_cuda_graph decode_attention_backend decode_state_free_radix_default disable_cuda_graph
    disable_cuda_graph_padding disable_decode_cuda_graph disable_flashinfer_autotune disable_mamba_decode_tracking
    disable_prefill_cuda_graph dsa_decode_backend dsa_paged_mqa_logits_backend dsa_prefill_backend dsa_topk_backend
    dsa_triton_union dsv4_attn_backend dsv4_prefill_backend enable_amd_monokernel enable_cudagraph_gc
    enable_deterministic_inference enable_flashmla_prefill_token_packing enable_fused_qk_norm_rope enable_lean_attention
    enable_linear_replayssm enable_linear_replayssm_spec enable_mamba_cache_stochastic_rounding enable_nvidia_megakernel
    enable_profile_cuda_graph enable_torch_compile enable_torch_compile_debug_mode flashinfer_autotune_skip_ops
    flashinfer_mla_disable_ragged fp4_gemm_runner_backend fp8_gemm_runner_backend grammar_backend
    hybrid_cache_checkpoints_level int8_mamba_ckpt_size linear_attn_backend linear_attn_decode_backend
    linear_attn_prefill_backend linear_attn_verify_backend linear_replayssm_cache_len mamba_backend
    mamba_cache_philox_rounds mamba_max_states_per_path mamba_radix_cache_strategy mamba_track_interval
    prefill_attention_backend prefill_kv_cache_dequant_dtype rl_on_policy_target sampling_backend torch_compile_max_bs
    triton_attention_num_kv_splits triton_attention_split_tile_size uses_mamba_radix_cache
    """,
    # Ranks and experts. A rank's share of a page counts through its pool.
    """
    attn_cp_size attn_dp_size boundary_reduction cp_strategy dcp_comm_backend dcp_replicate_q_proj dcp_size
    deepep_config deepep_dispatcher_output_dtype deepep_mode deepep_v2_mode dense_dwdp_size
    disable_aiter_allreduce_fusion_in_decode disable_aiter_allreduce_fusion_in_prefill disable_attn_tp_gather
    disable_custom_all_reduce disable_flashinfer_cutlass_moe_fp4_allgather disable_shared_experts_fusion dist_init_addr
    dist_timeout dp_size dwdp_size elastic_ep_backend elastic_ep_initial_size elastic_ep_retiree_lifecycle
    elastic_ep_reuse_cuda_graph elastic_ep_scale_timeout enable_aiter_allreduce_fusion enable_attn_tp_input_scattered
    enable_cp_decode_attn_tp enable_cp_tp_group_sharing enable_dense_mlp_attn_tp
    enable_dp_attention_local_control_broadcast enable_dp_lm_head enable_elastic_expert_backup enable_eplb
    enable_fused_moe_sum_all_reduce enable_kv_cache_sharding enable_layernorm_sp enable_layerwise_nvtx_marker
    enable_megamoe_for_layernorm_sp enable_mscclpp enable_nccl_nvls enable_p2p_check enable_paged_experts
    enable_prefill_cp enable_scattered_sconv enable_shared_experts_attn_tp enable_single_batch_overlap enable_symm_mem
    enable_torch_symm_mem enable_tp_lm_head_all_to_all enable_two_batch_overlap enable_waterfill
    enforce_disable_flashinfer_allreduce_fusion enforce_shared_experts_fusion ep_dispatch_algorithm ep_join_mode
    ep_join_rank_offset ep_num_redundant_experts ep_size eplb_algorithm eplb_min_rebalancing_utilization_threshold
    eplb_rebalance_layers_per_chunk eplb_rebalance_num_iterations expert_balancedness_report_mode
    expert_distribution_recorder_buffer_size expert_distribution_recorder_mode flashinfer_a2a_dispatch_type
    flashinfer_allreduce_fusion_backend fuseep_mode gated_launch_port init_expert_location kt_cpuinfer
    kt_num_gpu_experts kt_threadpool_count layernorm_sp_min_tokens lm_head_vp_size load_balance_method max_ep_size
    moe_a2a_backend moe_ascend_ops_config moe_dense_tp_size moe_dp_size moe_runner_backend mooncake_ib_device nccl_port
    nnodes node_rank paged_experts_enable_disk paged_experts_host_memory_gb paged_experts_num_resident
    pp_async_batch_depth pp_max_micro_batch_size pp_size pre_warm_nccl shared_experts_dwdp_size shared_experts_tp_size
    tbo_token_distribution_threshold tp_size
    """,
    # Memory and scheduling. The size and layout of a page count through its pool.
    """
    abort_on_priority_when_disabled chunked_prefill_size cpu_offload_gb default_priority_value
    disable_chunked_prefix_cache disable_overlap_schedule disable_priority_preemption disable_radix_cache
    enable_dynamic_chunking enable_flexkv enable_hi_engram enable_hierarchical_cache enable_hisparse
    enable_linker_mla_dedup enable_lmcache enable_mixed_chunk enable_prefill_delayer enable_priority_scheduling
    enable_session_radix_cache enable_uniboost_gamma_ada enable_unified_cache_external_linker enable_unified_memory
    engram_config flexkv_config_file hi_engram_config hicache_host_memory_fraction hicache_host_memory_mode
    hicache_io_backend hicache_mem_layout hicache_ratio hicache_size hicache_storage_backend
    hicache_storage_backend_extra_config hicache_storage_head_partition hicache_storage_key_scheme
    hicache_storage_layer_partition hicache_storage_prefetch_policy hicache_storage_prefetch_retry_max_attempts
    hicache_storage_prefetch_retry_poll_interval hicache_write_policy hisparse_config lmcache_config_file
    mamba_full_memory_ratio max_mamba_cache_size max_prefill_tokens max_queued_requests max_running_requests
    max_running_requests_cap max_total_tokens mem_fraction_static min_free_slots_delay num_continuous_decode_steps
    offload_group_size offload_mode offload_num_in_group offload_prefetch_step page_size ple_offload_backend
    ple_offload_dir ple_offload_embedding prefill_decode_interval prefill_decode_interval_min_bs
    prefill_delayer_fill_ratio prefill_delayer_forward_passes_buckets prefill_delayer_kv_high_watermark
    prefill_delayer_max_delay_ms prefill_delayer_max_delay_passes prefill_delayer_mode prefill_delayer_queue_min_ratio
    prefill_delayer_stall_ticks prefill_delayer_token_usage_low_watermark prefill_delayer_ttft_ticks
    prefill_delayer_wait_seconds_buckets prefill_max_requests prefill_only_disable_kv_cache
    priority_scheduling_preemption_threshold radix_cache_backend radix_eviction_policy radix_eviction_policy_config
    retraction_policy schedule_conservativeness schedule_low_priority_values_first schedule_policy
    scheduler_recv_interval shortest_prefill_aging_factor swa_full_tokens_ratio swa_prefix_tails uniboost_gamma
    unified_cache_external_linker_backend unified_cache_external_linker_config
    """,
    # Processes, and transfers between servers.
    """
    base_gpu_id custom_sigquit_handler decoupled_spec_bind_endpoint decoupled_spec_connect_endpoints decoupled_spec_rank
    decoupled_spec_role disaggregation_bootstrap_port disaggregation_decode_allocation_policy
    disaggregation_decode_enable_offload_kvcache disaggregation_decode_enable_radix_cache
    disaggregation_decode_extra_slots disaggregation_decode_first_token_stream
    disaggregation_decode_host_receive_threshold disaggregation_decode_polling_interval
    disaggregation_decode_radix_cache_prompt_only disaggregation_decode_retraction_backup
    disaggregation_enable_kv_checksum disaggregation_ib_device disaggregation_max_top_logprobs_num disaggregation_mode
    disaggregation_transfer_backend enable_adaptive_dispatch_to_encoder enable_pd_role_switch encoder_bootstrap_port
    encoder_only encoder_register_urls encoder_transfer_backend encoder_urls gc_freeze_on_idle_secs gc_threshold
    gpu_id_step language_model_only language_only mlx_enable_sampling num_reserved_decode_tokens numa_node
    optimistic_prefill_attempts random_seed sleep_on_idle soft_watchdog_timeout use_ray watchdog_timeout
    """,
    # Logs and metrics.
    """
    bucket_e2e_request_latency bucket_inter_token_latency bucket_time_to_first_token crash_dump_folder
    debug_tensor_dump_input_file debug_tensor_dump_layers debug_tensor_dump_output_folder decode_log_interval
    enable_forward_pass_metrics enable_metrics enable_metrics_for_all_schedulers enable_mfu_metrics
    enable_request_time_stats_logging enable_trace export_metrics_to_file export_metrics_to_file_dir extra_metric_labels
    forward_pass_metrics_ipc_name forward_pass_metrics_worker_id gc_warning_threshold_secs generation_tokens_buckets
    kv_canary kv_canary_real_data kv_canary_sweep_interval kv_events_config load_publish_endpoint
    load_snapshot_publish_interval log_level log_level_http log_requests log_requests_format log_requests_level
    log_requests_target log_schedule_decisions msprobe_dump_config otlp_service_name otlp_traces_endpoint
    prompt_tokens_buckets stat_loggers tokenizer_metrics_allowed_custom_labels tokenizer_metrics_custom_labels_header
    trace_modules uvicorn_access_log_exclude_prefixes
    """,
    # Only releases before 1.0 have these.
    """
    disable_fast_image_processor disable_outlines_disk_cache enable_dp_attention enable_flashinfer_allreduce_fusion
    enable_pdmux lora_eviction_policy max_loaded_loras max_loras_per_batch pdmux_config_path show_time_cost sm_group_num
    smg_grpc_mode smg_http_sidecar_port triton_attention_reduce_in_fp32
    """,
)

HARMLESS_ARGUMENTS = frozenset(name for group in _GROUPS for name in group.split())
