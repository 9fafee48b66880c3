"""The options with which `decent launch` used to start torchrun, before it ran the agent itself."""

LOCAL_RENDEZVOUS = ["--rdzv-backend=c10d", "--rdzv-conf=store_type=file", "--local-addr=127.0.0.1"]
