"""Sample connector manifests."""

ECHO: dict[str, object] = {
    "slug": "echo",
    "name": "echo",
    "version": "2.1",
    "category": "bench",
    "fans_out": "targets",
    "image": "tools/echo",
    "digest": f"sha256:{'0a' * 32}",
    "entrypoint": ["/bin/echo-job"],
    "argv": ["{option:times}"],
    "input": "stdin",
    "output": "records",
    "network": "none",
    "options": {"times": {"type": "integer", "low": 1, "high": 9, "default": 1}},
    "limits": {"timeout_s": 90, "parallelism": 2, "max_batch": 2},
}

DIGEST = f"sha256:{'0a' * 32}"
MANIFEST: dict[str, object] = {
    "slug": "nmap-image",
    "name": "nmap",
    "version": "7.93",
    "category": "ports_scanner",
    "fans_out": "hosts",
    "image": "registry.example:5000/tools/nmap",
    "digest": DIGEST,
    "entrypoint": ["/usr/bin/nmap"],
    "argv": ["-n", "{ipv6}", "{option:banners}", "-T{option:timing}", "-p", "{ports}", "--", "{address}"],
    "ipv6": ["-6"],
    "input": "argv",
    "output": "nmap-xml",
    "network": "targets",
    "read_only": True,
    "options": {
        "ports": {"type": "ports"},
        "timing": {"type": "integer", "low": 1, "high": 5, "default": 4},
        "banners": {"type": "flag", "default": True, "argv": ["--script", "banner"]},
        "order": {"type": "choice", "of": ["fast", "slow"], "default": "slow"},
    },
    "limits": {"memory_mb": 128, "timeout_s": 60, "parallelism": 3, "max_batch": 6},
}
