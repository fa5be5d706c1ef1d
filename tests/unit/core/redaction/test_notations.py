"""Credentials are masked in the notations that programs print, and similar harmless text is kept."""

import subprocess

import pytest

from runlane.core.redaction.argv import scrub_argv
from runlane.core.redaction.scrub import scrub, scrub_text

SECRETS = ["Zq7madeUp42x", "k3j9x0q2m8v5b1n7c4z6", "Xy9$kLm2&pQ4!w"]
WEAK_PASSWORDS = ["hunter2", "letmein"]

CERTAIN = [
    # Command lines
    str(subprocess.CalledProcessError(1, ["false", "--password", "@@"])),
    str(subprocess.CalledProcessError(1, "tool --token @@ --verbose")),
    '["tool","--api-key","@@"]', r'said "[\"--client-secret\", \"@@\"]"', "[tool -password @@ -v]",
    "[tool, --password, @@]", "tool --password '@@ and more'", "tool --pass @@", "tool --db-pw=@@ x",
    "tool --password \\\n  @@", "Connect -AccessToken @@", "aws put --secret-string @@", "x --token\t@@",
    "curl -u ana:@@ https://lab.test", "['curl', '--user', 'ana:@@']", "curl -uana:@@ x", "x --user=ana:@@",
    "smbclient -U ana%@@ //host", "http -a ana:@@ lab.test", "curl -b 'id=@@' x", "openssl -passin pass:@@",
    "mysql -u root -p@@ shop", "['mysqldump', '-p@@']", "sshpass -p @@ ssh host", "redis-cli -h x -a @@",
    "['docker', 'login', '-u', 'ana', '-p', '@@']", "ldapsearch -D cn=a -w @@", "sqlcmd -U sa -P @@",
    "vault write auth/approle/login --secret-id @@", "Connect -SecretId @@", "tool --password-hash @@",
    "snmpwalk -v2c -c @@ lab.test", "/usr/bin/snmpget -c@@ lab.test", "['snmpbulkwalk', '-c', '@@']",
    "[snmptrap, -c, @@]", "snmpset -v3 -a SHA -A '@@' lab.test", "snmptable -v3 \\\n  -x AES -X @@",
    "sh -c 'snmpgetnext -c @@ lab.test'", "snmpget -A 'a; b' -X @@",
    # Pairs and literals
    "[(b'x-api-key', b'@@')]", "(('Authorization', 'Token @@'),)", '[["password","@@"]]',
    "{b'password': b'@@'}", "password=b'@@'", "token=SecretStr('@@')", "{b'authorization': b'@@'}",
    "auth=('ana', '@@')", "HTTPBasicAuth('ana', '@@')", "{'auth': ['ana', '@@']}", "credentials=('a', '@@')",
    '{"name": "DB_PASSWORD", "value": "@@"}', '{"name":"token","value":"@@"}', "- name: TOKEN\n  value: @@",
    '<input name="password" value="@@">', "environ['API_TOKEN'] = '@@'", "user[password]=@@&x=1",
    # Assignments, markup and encodings
    "password => '@@'", ":token => @@", 'token := "@@"', "password      = @@", '"password":\n  "@@"',
    "<password>@@</password>", '<wsse:Password Type="text">@@</wsse:Password>', "token=`@@`",
    "next=%2F%3Fpassword%3D@@", "%22token%22%3A%22@@%22", "&quot;password&quot;:&quot;@@&quot;",
    r"b'GET / HTTP/1.1\r\nX-Api-Key: @@\r\nHost: x'", "Server=db;Uid=ana;Pwd=@@;", "x-auth-token: @@",
    "user.set_password('@@')", "smtp.login('ana', '@@')", "sqlplus ana/@@@db",
    '<field name="password">@@</field>', "<entry key='api.token'>@@</entry>",
    # Multipart forms
    '--b\r\nContent-Disposition: form-data; name="password"\r\n\r\n@@\r\n--b--',
    r"""b'--b\r\nContent-Disposition: form-data; name="user[password]"\r\n\r\n@@\r\n--b--'""",
    r'"form-data; name=\"api_key\"; filename=\"k\"\\r\\nContent-Type: text/plain\\r\\n\\r\\n@@\\r\\n--b"',
    "content-disposition: form-data; name=token\n\nfirst line\n@@",
    # SQL and connection strings
    "ALTER ROLE ana PASSWORD '@@'", "CREATE USER a IDENTIFIED BY '@@'", "ana:@@@tcp(db:3306)/shop",
    "postgres://ana:a/b#@@@db/shop", "smtp://ana@example.com:@@@mail.test",
]  # fmt: skip
"""Notations that leave no doubt, with `@@` in place of the credential."""

LIKELY = [
    "['ana', 'password', '@@']", "token <@@>", "the password for user 'ana' is @@",
    "login failed, password: @@ (attempt 2)", "the password is @@.", "wrong password for ana: @@",
    "machine lab.test login ana password @@", "Invalid token @@ for shop", "invalid token '@@'",
    "Incorrect API key provided: @@.", "API key @@ was refused", "aws configure set aws_secret_access_key @@",
    "tool /password:@@", "DB_PASS=@@", "{'pw': '@@'}", "requirepass @@", "AUTH @@", "sessionid=@@; Path=/",
    "STRIPE_KEY=@@", "AccountName=a;AccountKey=@@;", "https://lab.test/?key=@@&page=2", "token\t@@",
    "https://lab.test/?a=1&amp;code=@@", "dial ana:@@@db.lab.test:5432", "tool --key @@", "secret -> @@",
]  # fmt: skip
"""Notations that also occur in ordinary text, so the value must not be a plain word."""

HOSTS = [
    "sk-telecom-gateway.lab.test",
    "sk-1.lab.test",
    "www.sk-bank.example",
    "sk-test-environment-frontend.lab.test",
    "pk-live-streaming-origin-01.lab.test",
    "pypi-mirror-internal-eu.lab.test",
    "xapp-frontend-prod.lab.test",
    "a3f9c2e17b8d4e05a6c1f2d3b4e5a697-1234567890.eu-west-1.elb.example",
    "token.auth.lab.test",
    "secrets.lab.test",
]
HARMLESS = [
    'Content-Disposition: form-data; name="title"\r\n\r\nNotes\r\n--b--',
    'form-data; name="password"\r\n\r\n\r\n--b\r\nContent-Disposition: form-data; name="a"\r\n\r\nb',
    "sk-ssh-ed25519@openssh.com", 'WWW-Authenticate: Basic realm="shop"', "ssh://deploy2@lab.test/a",
    "/home/ana/.cache/pip/wheels/4f/2a/9c/a1b2c3d4e5f6a7b8c9d0e1f2a3b4c5d6e7f8a9b0c1d2e3f4/pkg-1.0.whl",
    "sk-telecom-gateway", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", "https://lab.test/?key=title",
    "TLS_ECDHE_PSK_WITH_CAMELLIA_256_CBC_SHA384", "ECDHE-ECDSA-CHACHA20-POLY1305-SHA256-X25519MLKEM768",
    "AbstractSingletonProxyFactoryBeanInitializationException", "https://lab.test/?code=404&key=id",
    "HTTPSConnectionPoolMaximumRetriesExceededError", "getOAuth2AuthorizedClientServiceConfigurationForUser",
    "/srv/app/releases/20261130T1000Z/venv/lib64/python3/site-packages/k8s_client/s3transfer/v1beta1/utils.py",
    "src/main/java/com/acme/k8s/v1alpha1/S3BucketReconcilerConfigurationProperties.java",
    "test_partial_claim_does_not_deadlock_with_cancel_ipv6_http2_sha256_utf8",
    "CVE-2021-44228-apache-log4j2-jndi-remote-code-execution", "--token is required", "use --password or -W",
    "argument --token: expected one argument", "docker login --password-stdin registry.test",
    "tool --token-file /run/token --max-tokens 100", "psql --no-password shop", "tool --token --verbose",
    "nmap -p 80,443 lab.test", "mkdir -p build2024", "docker run -u 1000:1000 x", "nuclei -u lab.test:8443",
    "nuclei -u https://lab.test/a", "mysql -p shop", "ssh -p 2222 lab.test", "tool --key name",
    'password authentication failed for user "ana"', "Secret 'shop2024' not found", "Unexpected token '<'",
    "token expired at 2026-11-30T10:00:00Z", "password must have 12 characters", "needs secrets:write",
    "required: ['username', 'password', 'email']", "duplicate key value violates unique constraint",
    "key=order-8f3a2b1c", "API key '01a22ba7-d81b-770c-84aa-4d540b75ff15' not found", "pass=3 fail=0",
    "mailto:ana2024@example.com", "registry.test/scan:v1x2Y3z4@sha256:abc", "input_tokens=812, tokens: 9",
    "PasswordResetError: user42abc is unknown", "POST /oauth/token HTTP/1.1", "session: 3f2a9c1b",
    "read the token /run/secrets/token2024", "password $DB_PASSWORD is unset", "http://[::1]:80/a@b",
    "sh -c 'echo hello'", "ping -c 3 lab.test", "nmap -A lab.test", "curl -X POST https://lab.test",
    "snmpd -c /etc/snmp/snmpd.conf", "snmptrapd -c traps.conf", "snmpwalk -v2c -Cc lab.test",
    "snmpwalk lab.test | grep -c eth0", "snmpget lab.test && ping -c 3 lab.test", "sh -c 'snmpwalk lab.test'",
    "snmpget lab.test; sh -c date", "snmpget lab.test\nping -c3 lab.test", "tool --secret-name shop",
    "tool --role-id shop --secret-id-file /run/id --secret-id-ttl 10m",
]  # fmt: skip


def redact_everywhere(text: str) -> list[str]:
    """Redact a text as an error message and as a nested field, checking that both are idempotent."""
    message, data = scrub_text(text), scrub([{"note": text}])
    assert (scrub_text(message), scrub(data)) == (message, data)
    return [message, str(data)]


@pytest.mark.parametrize("notation", CERTAIN + LIKELY)
def test_credential_is_masked(notation: str) -> None:
    for secret in SECRETS + (WEAK_PASSWORDS if notation in CERTAIN else []):
        for redacted in redact_everywhere(notation.replace("@@", secret, 1)):
            assert secret[:4] not in redacted
            assert secret[-4:] not in redacted


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("['x', '--password', 'abc', '-v']", "['x', '--password', '***', '-v']"),
        ("curl -u ana:abc https://lab.test", "curl -u ana:*** https://lab.test"),
        ("[(b'x-api-key', b'abc'), (b'host', b'x')]", "[(b'x-api-key', b'***'), (b'host', b'x')]"),
        ("<a><token>abc</token></a>", "<a><token>***</token></a>"),
        ("bad password hunter2 for ana", "bad password *** for ana"),
    ],
)
def test_surrounding_text_is_kept(text: str, masked: str) -> None:
    assert scrub_text(text) == masked


@pytest.mark.parametrize("text", HARMLESS)
def test_harmless_text_is_kept(text: str) -> None:
    assert scrub(text) == text
    assert scrub_text(f"failed: {text}") == f"failed: {text}"


@pytest.mark.parametrize("host", HOSTS)
def test_host_name_is_kept(host: str) -> None:
    texts = [
        host,
        f"*.{host}",
        f"{host}:443",
        f"https://{host}:8443/a",
        f"no route to {host}.",
        f"host={host}",
    ]

    assert scrub(texts) == [scrub_text(text) for text in texts] == scrub_argv(texts) == texts


@pytest.mark.parametrize(
    ("value", "masked"),
    [
        (["tool", "--password", "abc", 1], ["tool", "--password", "***", 1]),
        (["curl", "-u", "ana:abc"], ["curl", "-u", "ana:***"]),
        ([("X-Api-Key", "Zq7"), ("Host", "x")], [["X-Api-Key", "***"], ["Host", "x"]]),
        ({"name": "DB_PASSWORD", "value": "Zq7"}, {"name": "DB_PASSWORD", "value": "***"}),
        ({"db_pass": "hunter2", "key": "Zq7madeUp42x"}, {"db_pass": "***", "key": "***"}),
        ({"note": f"sent {'q8Zt' * 12} twice"}, {"note": "sent *** twice"}),
        ({"input_tokens": 812, "tokens": ["abc"]}, {"input_tokens": 812}),
        ({"key": "title", "pass": "first", "changed": ["secrets", "name"]}, None),
        (["secrets:write", "runs:read"], None),
    ],
)
def test_structured_data_follows_the_same_rules(value: object, masked: object) -> None:
    assert scrub(value) == (masked or value)


def test_short_flags_in_an_argument_list_depend_on_the_program() -> None:
    assert scrub_argv(["sshpass", "-p", "abc", "ssh"]) == ["sshpass", "-p", "***", "ssh"]
    assert scrub_argv(["mysql", "-pabc"]) == ["mysql", "-p***"]
    assert scrub_argv(["nmap", "-p", "80", "-p443"]) == ["nmap", "-p", "80", "-p443"]


@pytest.mark.parametrize(
    ("command", "masked"),
    [
        ("snmpwalk -v2c -c public lab.test", "snmpwalk -v2c -c *** lab.test"),
        ("snmpwalk -v2c -cpublic lab.test", "snmpwalk -v2c -c*** lab.test"),
        ("snmpget -u ana -a SHA -A a&b -x AES -X cd host", "snmpget -u ana -a SHA -A *** -x AES -X *** host"),
        ("snmpget -u r&d -n a;b -A abc host", "snmpget -u r&d -n a;b -A *** host"),
        ("snmpget -Aabc -Xdef host", "snmpget -A*** -X*** host"),
        ("snmpget -c abc host && ping -c 3 host", "snmpget -c *** host && ping -c 3 host"),
        ("vault write auth/approle/login --secret-id abc", "vault write auth/approle/login --secret-id ***"),
    ],
)
def test_command_is_masked_alike_as_text_and_as_arguments(command: str, masked: str) -> None:
    assert scrub_text(command) == masked
    assert scrub(command.split()) == scrub_argv(command.split()) == masked.split()


@pytest.mark.parametrize(
    "argv",
    [
        ["nsenter", "--preserve-credentials", "mysql", "-phunter2"],
        ["run", "--use-password", "sshpass", "-p", "hunter2"],
        ["snmpget", "-n", "a; b | c", "-c", "hunter2"],
        ["snmpget", "-A", "&&", "-X", "hunter2"],
    ],
)
def test_earlier_arguments_do_not_hide_the_program(argv: list[str]) -> None:
    assert scrub_argv(argv)[-1] == argv[-1].replace("hunter2", "***")
