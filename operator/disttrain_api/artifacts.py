"""Models of `spec.inputs` and `spec.outputs`: the files that a job fetches before it trains, and stores afterwards."""

from __future__ import annotations

from typing import Annotated

from pydantic import ConfigDict, Field

from disttrain_api.schema import ApiModel, DnsLabel, DnsName, Rule, rules
from disttrain_contract.remote import URL_PATTERN

_HUB_PATTERN = r"^hf://(datasets/)?([A-Za-z0-9_][A-Za-z0-9._-]*/)?[A-Za-z0-9_][A-Za-z0-9._-]*$"
INPUT_PATTERN = f"{_HUB_PATTERN}|{URL_PATTERN}"

Patterns = Annotated[list[Annotated[str, Field(min_length=1, max_length=256)]], Field(max_length=16)]
UNIQUE_NAMES_RULE = Rule(
    "self.all(a, self.exists_one(b, b.name == a.name))", "two entries have the same name. Give each its own name."
)
UNIQUE_URIS_RULE = Rule(
    "self.all(a, self.exists_one(b, (b.storageUri + '/').startsWith(a.storageUri + '/')))",
    "the storageUri of one output is the same as another's, or below it. Give each its own prefix.",
)


class SecretRef(ApiModel):
    """A Secret in the job's namespace."""

    name: DnsName = Field(description="Name of the Secret.")


class _Artifact(ApiModel):
    secret_ref: SecretRef | None = Field(
        None,
        description="A Secret whose keys are named like the variables of the client, such as HF_TOKEN, "
        "AWS_ACCESS_KEY_ID or AWS_ENDPOINT_URL. For this transfer, they take precedence over the job's own variables "
        "and service account.",
    )
    include: Patterns | None = Field(
        None, description="Only the files whose paths match one of these patterns, such as *.safetensors."
    )
    exclude: Patterns | None = Field(
        None, description="Leaves out the files whose paths match one of these patterns. A * also matches a slash."
    )


class Input(_Artifact):
    """A model or a dataset that the program finds in the read-only folder /inputs/NAME."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "!has(self.revision) || self.storageUri.startsWith('hf://')",
                "revision applies only to the Hugging Face Hub (hf://). Remove it.",
            )
        )
    )
    name: DnsLabel = Field(description="Name of its folder in /inputs.")
    storage_uri: str = Field(
        max_length=1024,
        pattern=INPUT_PATTERN,
        description="hf://OWNER/MODEL or hf://datasets/OWNER/DATASET on the Hugging Face Hub, or a prefix in a bucket "
        "(s3, gs, az, abfs or file), such as s3://BUCKET/PREFIX.",
    )
    revision: Annotated[str, Field(min_length=1, max_length=256)] | None = Field(
        None, description="A branch, a tag or a commit on the Hub. Defaults to main."
    )


class Output(_Artifact):
    """Files that are stored in a bucket when the program has finished."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "has(self.path) != (has(self.exportModel) && self.exportModel)",
                "set exactly one of path (a folder of the job) and exportModel: true (the model of a Task)",
            ),
            Rule(
                "!has(self.path) || !self.path.matches('^/|//|[$][(]|(^|/)[.][.]?(/|$)')",
                "path must name a folder inside the job's directory, relative to it. For $(DISTTRAIN_JOB_DIR)/model, "
                "write model.",
            ),
            Rule(
                "!self.storageUri.startsWith('file:')",
                "storageUri must name a bucket, because a file:// path could be on the disk of a pod and be lost with "
                "it. For a volume, let the program save there.",
            ),
        )
    )
    name: DnsLabel = Field(description="Name of the output in the status and in messages.")
    storage_uri: str = Field(
        max_length=1024,
        pattern=URL_PATTERN,
        description="The prefix that receives the files (s3, gs, az or abfs), such as s3://BUCKET/PREFIX.",
    )
    path: Annotated[str, Field(min_length=1, max_length=256)] | None = Field(
        None,
        description="A folder, relative to $(DISTTRAIN_JOB_DIR). The working directory of a job with spec.source is "
        "work. Links are followed.",
    )
    export_model: bool | None = Field(
        None,
        description="Stores the model of the last checkpoint as a folder for from_pretrained, as `disttrain export` "
        "writes it (entrypoint jobs).",
    )
    overwrite: bool | None = Field(
        None,
        description="Allows a prefix that already has other files, and replaces those of the same name. No file is "
        "deleted, so older weights of another name beside the new ones block the upload.",
    )


class InputStatus(ApiModel):
    """The version of an input that all pods of the job have."""

    name: Annotated[str, Field(max_length=63)] = Field(description="Name of the input.")
    digest: Annotated[str, Field(max_length=128)] = Field(
        description="Digest of its URI and its list of files. It is part of what identifies the run, and names the "
        "copy in the claim's folder .disttrain-inputs."
    )
    commit: Annotated[str, Field(max_length=128)] | None = Field(None, description="The commit on the Hub.")
    files: int | None = Field(None, description="Number of files.")
    bytes: int | None = Field(None, description="Their total size.")


class OutputStatus(ApiModel):
    """An output of a program that has finished."""

    name: Annotated[str, Field(max_length=63)] = Field(description="Name of the output.")
    storage_uri: Annotated[str, Field(max_length=1024)] = Field(description="The prefix that has its files.")
    stored: bool | None = Field(None, description="Whether all files are there and have been read back.")
