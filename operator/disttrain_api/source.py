"""Models of `spec.source` and `spec.pip`: the code and the packages that a job adds to its image."""

from __future__ import annotations

from typing import Annotated

from pydantic import ConfigDict, Field

from disttrain_api.schema import ApiModel, DnsName, Rule, rules


class ArchiveSource(ApiModel):
    """An archive that `disttrain run` has uploaded to the job's volume or bucket."""

    sha256: Annotated[str, Field(max_length=64, pattern=r"^[0-9a-f]{64}$")] = Field(
        description="SHA-256 digest of the archive, in lowercase hexadecimal. The archive is the tar file "
        "JOB/sources/SHA256.tar.gz on the volume or in the bucket, and is verified before it is unpacked."
    )


class GitSource(ApiModel):
    """A revision of a git repository. The image does not need git."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "self.repository.matches('^(https?://[^/ ]+|file://)/[^ ]*$')",
                "repository must be an HTTPS URL, such as https://example.com/team/project.git. SSH is not "
                "supported. For a private repository, put an access token in a Secret and set secretName.",
            ),
            Rule(
                "!self.repository.matches('^https?://[^/]*@')",
                "repository must not contain a user name or a password, because everyone who can read the job would "
                "see it. Put them in a Secret and set secretName.",
            ),
        )
    )
    repository: Annotated[str, Field(min_length=1, max_length=1024)] = Field(
        description="URL of the repository (https, http or file)."
    )
    revision: Annotated[str, Field(min_length=1, max_length=256)] | None = Field(
        None,
        description="A branch, a tag or a commit. Defaults to the repository's default branch. It is resolved once "
        "per job and again for each update, and status.source.commit shows the result.",
    )
    secret_name: DnsName | None = Field(
        None,
        description="A Secret with the key password (an access token) and optionally username, as in the type "
        "kubernetes.io/basic-auth. The optional key ca.crt holds the certificate authority of the server.",
    )


class ConfigMapFiles(ApiModel):
    """A ConfigMap in which each key is a file."""

    name: DnsName = Field(
        description="Name of the ConfigMap. It is copied when the job starts and for each update (see spec.revision). "
        "A job in the state WaitingForFix takes a change of the ConfigMap by itself."
    )


class Source(ApiModel):
    """The job's code. Exactly one field must be set."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "[has(self.archive), has(self.git), has(self.configMap)].filter(x, x).size() == 1",
                "set exactly one of archive, git and configMap",
            )
        )
    )
    archive: ArchiveSource | None = Field(None, description="An archive that `disttrain run` has uploaded.")
    git: GitSource | None = Field(None, description="A revision of a git repository.")
    config_map: ConfigMapFiles | None = Field(None, description="A ConfigMap in which each key is a file.")


class Pip(ApiModel):
    """Python packages that are installed once per job. To use another index, set PIP_INDEX_URL in spec.env."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "has(self.requirementsFile) || (has(self.packages) && size(self.packages) > 0)",
                "set packages, requirementsFile or both",
            )
        )
    )
    packages: list[Annotated[str, Field(min_length=1, max_length=4096)]] | None = Field(
        None, max_length=512, description="Lines of a requirements file, such as transformers==5.0.0 or peft>=0.17."
    )
    requirements_file: Annotated[str, Field(min_length=1, max_length=1024)] | None = Field(
        None,
        description="Path of a requirements file. A relative path starts at the root of spec.source, or at the "
        "working directory if the job has no source.",
    )
