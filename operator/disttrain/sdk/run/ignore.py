"""Rules in the syntax of .gitignore, and the rules that keep credentials and caches out of an upload by default.

pathspec translates the patterns. Its specs also match everything below a matching directory, whereas git decides on
each entry separately while it descends, so `Rule.matches` accepts only a match of the entry itself.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase, translate

from pathspec import GitIgnoreSpec

CREDENTIAL_PATTERNS = (
    ".env", ".env.*", "*.env", ".envrc", "!.env.example", "!.env.sample", "!.env.template",
    "*.pem", "*.key", "*.p12", "*.pfx", "*.jks", "*.keystore", "*.ppk", "id_rsa*", "id_dsa*", "id_ecdsa*",
    "id_ed25519*", ".ssh", ".gnupg", ".aws", ".azure", ".kube", ".docker", "kubeconfig", "*.kubeconfig", ".netrc",
    ".pypirc", ".npmrc", ".git-credentials", ".s3cfg", "credentials.json", "kaggle.json", ".huggingface",
    "**/huggingface/token", "stored_tokens", ".env-*", ".env_*", "!.env[-_]example", ".secrets", "secrets.json",
    "secrets.toml", "secrets.yaml", "secrets.yml", "client_secret*.json", "application_default_credentials.json",
    ".pgpass", ".boto", "rclone.conf", "clearml.conf", ".comet.config", "*.tfstate", "*.tfstate.backup",
    "**/.dvc/config.local", "*_accessKeys.csv", "accessKeys.csv", "rootkey.csv", ".passwd-s3fs", ".vault-token",
    ".databrickscfg", ".modal.toml", ".dockercfg", "_netrc", "**/.config/gcloud", "**/gh/hosts.yml",
)  # fmt: skip
GENERATED_PATTERNS = (
    ".git", ".hg", ".svn", "disttrain-runs", ".disttrain", ".venv", "node_modules", "__pycache__", "*.pyc",
    ".ipynb_checkpoints", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".tox", ".DS_Store", ".*.swp",
)  # fmt: skip
_DEFAULT_NAMES = re.compile(
    "|".join(translate(line.removeprefix("!").rpartition("/")[2]) for line in CREDENTIAL_PATTERNS + GENERATED_PATTERNS)
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """One pattern.

    Attributes:
        description: The pattern and where it is written, for messages.
        base: The absolute directory to which the pattern is relative, with a trailing slash.
        glob: The pattern without `!`, and without leading and trailing slashes.
        is_negated: Whether a match keeps the entry.
        is_anchored: Whether the pattern applies to the path below `base`, rather than to the name at any depth.
    """

    description: str
    base: str
    glob: str
    regex: re.Pattern[str]
    is_negated: bool
    is_anchored: bool
    is_for_directories: bool

    @property
    def is_specific(self) -> bool:
        """Whether the pattern names the files that it matches, unlike `*` or `src/**`."""
        return bool(self.glob.rpartition("/")[2].strip("*"))

    @property
    def can_name_credentials(self) -> bool:
        """Whether the pattern can only be meant for the credentials that it matches, unlike `*.json`."""
        name = self.glob.rpartition("/")[2]
        return name in CREDENTIAL_PATTERNS or set(name).isdisjoint("*?[")

    def matches(self, path: str, *, is_directory: bool) -> bool:
        """Return whether the pattern matches the entry at this absolute path, which is below `base`."""
        if self.is_for_directories and not is_directory:
            return False
        if not self.is_anchored:
            return self.regex.search(path.rpartition("/")[2]) is not None
        relative = path.removeprefix(self.base)
        match = self.regex.search(relative)
        return match is not None and (match.end() == len(relative) or self.glob.endswith("/**"))

    def leads_through(self, directory: str) -> bool:
        """Return whether the pattern is a path that continues below the directory at this absolute path."""
        names = directory.removeprefix(self.base).split("/")
        globs = self.glob.split("/")
        for name, glob in zip(names, globs, strict=False):
            if glob == "**" or not fnmatchcase(name, glob):
                return glob == "**"
        return len(globs) > len(names)


def parse_rules(lines: Iterable[str], base: str, origin: str) -> tuple[Rule, ...]:
    """Return the rules in the lines of an ignore file. As in git, invalid patterns match nothing.

    Args:
        lines: The lines, without line endings.
        base: The absolute directory to which the patterns are relative.
        origin: Where the lines come from, such as `in .gitignore`.
    """
    rules = (_parse_rule(line, base.rstrip("/") + "/", origin) for line in lines)
    return tuple(rule for rule in rules if rule is not None)


def find_last_match(rules: Sequence[Rule], path: str, *, is_directory: bool) -> Rule | None:
    """Return the rule that decides on the entry at this absolute path, or None if no rule matches."""
    for rule in reversed(rules):
        if rule.matches(path, is_directory=is_directory):
            return rule
    return None


def find_default_match(rules: Sequence[Rule], path: str, *, is_directory: bool) -> Rule | None:
    """Return `find_last_match` for rules from the default patterns, of which one search excludes most names."""
    name = path.rpartition("/")[2].removesuffix("\n")  # The `$` of a rule also matches before a final newline.
    if _DEFAULT_NAMES.match(name) is None:
        return None
    return find_last_match(rules, path, is_directory=is_directory)


def _parse_rule(line: str, base: str, origin: str) -> Rule | None:
    text = line if line.endswith("\\ ") else line.rstrip()
    glob = text.removeprefix("!").removesuffix("/")
    if text.startswith("#") or not glob.strip("/"):
        return None
    if glob.startswith("**/") and glob.count("/") == 1:
        glob = glob.removeprefix("**/")
    is_anchored = "/" in glob
    glob = glob.removeprefix("/")
    try:
        # The leading slash also keeps pathspec from reading a further `!` or `#`.
        regex = next(iter(GitIgnoreSpec.from_lines([f"/{glob}"], backend="simple").patterns)).regex
    except ValueError, re.error, StopIteration:
        return None
    if regex is None:
        return None
    return Rule(
        description=f"{text} {origin}",
        base=base,
        glob="**/**" if is_anchored and glob in ("**", "**/*") else glob,
        regex=regex,
        is_negated=text.startswith("!"),
        is_anchored=is_anchored,
        is_for_directories=text.endswith("/"),
    )
