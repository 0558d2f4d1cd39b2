"""Made-up credentials. They are put together from pieces, so that no scanner takes this file for a leak."""

import random
import string


def make_text(length, alphabet=string.ascii_letters + string.digits):
    return "".join(random.Random(length).choices(alphabet, k=length))


HUGGING_FACE = "hf" + "_" + make_text(34, string.ascii_letters)
AWS_ID = "AK" + "IA" + make_text(16, string.ascii_uppercase)
TOKENS = {
    "a Hugging Face token": HUGGING_FACE,
    "a GitHub token": "gh" + "p_" + make_text(36),
    "a GitLab token": "gl" + "pat-" + make_text(20),
    "a Weights & Biases key": "wandb" + "_v1_" + make_text(77),
    "a Slack token": "xo" + "xb-" + make_text(12, string.digits) + "-" + make_text(24),
    "a Google credential": "ya" + "29." + make_text(120),
    "a Databricks token": "da" + "pi" + make_text(32, "0123456789abcdef"),
    "a PyPI token": "pypi" + "-AgE" + make_text(90),
    "an API key": "sk" + "-proj-" + make_text(48),
    "an Azure key": "Account" + "Key=" + make_text(86) + "==",
    "an AWS access key": AWS_ID + "," + make_text(40),
    "a JSON Web Token": ".".join(["ey" + "J" + make_text(30), "ey" + "J" + make_text(80), make_text(43)]),
    "a private key": "-----BEGIN " + "PRIVATE KEY-----\n" + make_text(64),
}
