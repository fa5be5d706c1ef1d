"""A one-node Kubernetes cluster on the host of a test's Docker engine. It pulls no image.

Its network plugin is a plain bridge, which does not enforce network policies.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml

from tests.deploy.engine import Engine, wait_until

NODE = "10.88.0.1"
"""The node's address. Every name outside the cluster's domain resolves to it."""
PACKAGES = (
    *(f"kubernetes-{part}=1.34" for part in ("client", "node", "server")),
    *("coredns", "etcd", "kubernetes-helm=4", "traefik=3"),
)
PAUSE_IMAGE = "local/pause:1"
CLIENT = "--kubeconfig=kubeconfig"
SINGLETON = f"{CLIENT} --leader-elect=false --secure-port=0"
COMMANDS = (
    "etcd --unsafe-no-fsync",
    f"kube-apiserver --advertise-address={NODE} --etcd-servers=http://127.0.0.1:2379 --cert-dir=. "
    "--token-auth-file=tokens.csv --service-cluster-ip-range=10.96.0.0/16 --service-account-issuer=test "
    "--service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key "
    "--kubelet-preferred-address-types=InternalIP --authorization-mode=RBAC",
    f"kube-controller-manager {SINGLETON} --root-ca-file=apiserver.crt",
    f"kube-scheduler {SINGLETON}",
    f"kube-proxy {CLIENT} --hostname-override=node --oom-score-adj=0 --conntrack-max-per-core=0 "
    "--conntrack-tcp-timeout-close-wait=0 --conntrack-tcp-timeout-established=0",
    "coredns",
    # All containers and their mounts end with this process.
    f"unshare --pid --mount-proc --kill-child sh {Path(__file__).with_name('node.sh')} {NODE}",
)


@dataclass(frozen=True)
class Cluster:
    engine: Engine
    folder: Path
    processes: ExitStack

    def start(self, *argv: str | Path) -> None:
        """Run a server on the node until the cluster stops."""
        self.processes.enter_context(self.engine.serve(self.folder / f"{Path(argv[0]).name}.log", *argv))

    def kubectl(self, *argv: str | Path, stdin: str = "") -> str:
        return self.engine.run("kubectl", *argv, stdin=stdin)

    def import_images(self, names: Sequence[str]) -> None:
        """Copy images from the Docker engine, as an operator does with a release's archive."""
        script = 'docker save "$@" | ctr --address "$0" --namespace k8s.io images import -'
        self.engine.run("sh", "-c", script, self.folder / "containerd.sock", *names)


@contextmanager
def open_cluster(engine: Engine, folder: Path) -> Iterator[Cluster]:
    """Start the cluster, with its data and logs in `folder`. The host loses its access to the outside."""
    engine.install(*PACKAGES)
    engine.disconnect()
    engine.env["KUBECONFIG"] = str(folder / "kubeconfig")
    for name, content in _build_files(folder).items():
        (folder / name).write_text(content if isinstance(content, str) else yaml.safe_dump(content))
    for command in (
        "ip link add cni0 address 02:00:00:00:00:01 up type bridge",
        f"ip address add {NODE}/24 dev cni0",
        "ip route add default dev cni0",
        "iptables --policy FORWARD ACCEPT",
        "openssl genrsa -out accounts.key",
    ):
        engine.run(*command.split(), cwd=folder)
    with ExitStack() as processes:
        cluster = Cluster(engine, folder, processes)
        for command in COMMANDS:
            cluster.start(*command.split())
            if command.startswith("kube-apiserver"):
                wait_until(lambda: engine.attempt("kubectl", "get", "--raw=/readyz").returncode == 0, 90)
        wait_until(lambda: " Ready " in cluster.kubectl("get", "nodes"), 90)
        yield cluster


def _build_files(folder: Path) -> dict[str, object]:
    addresses = {"type": "host-local", "subnet": "10.88.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"type": "bridge", "hairpinMode": True, "isGateway": True, "ipam": addresses}
    server = {"server": f"https://{NODE}:6443", "certificate-authority": str(folder / "apiserver.crt")}
    return {
        "tokens.csv": "secret,test,1,system:masters\n",
        "kubeconfig": {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": "secret"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        },
        "0.conflist": json.dumps({"cniVersion": "1.0.0", "name": "test", "plugins": [bridge]}),
        "Corefile": f"""
            cluster.local {{
                kubernetes {{
                    kubeconfig kubeconfig test
                }}
            }}
            . {{
                template IN A {{
                    answer "{{{{ .Name }}}} 60 IN A {NODE}"
                }}
                template ANY ANY
            }}
        """,
        "containerd.toml": f"""
            version = 2
            [plugins."io.containerd.grpc.v1.cri"]
            cni.bin_dir = "/usr/lib/cni"
            cni.conf_dir = "{folder}"
            disable_apparmor = true
            restrict_oom_score_adj = true
            sandbox_image = "{PAUSE_IMAGE}"
        """,
        "kubelet.yaml": {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": f"unix://{folder}/containerd.sock",
            "clusterDNS": [NODE],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "authentication": {"anonymous": {"enabled": True}},
            "authorization": {"mode": "AlwaysAllow"},
            # The machine is shared, so the kubelet must not manage its resources.
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "evictionHard": {"memory.available": "0%"},
            "failSwapOn": False,
            "featureGates": {"KubeletInUserNamespace": True},
            "imageGCHighThresholdPercent": 100,
            "oomScoreAdj": 0,
            "volumePluginDir": "/run/plugins",
        },
    }
