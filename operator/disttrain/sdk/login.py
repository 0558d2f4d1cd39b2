"""Loads a kubeconfig, and reports a failure of its login plugin.

The Kubernetes client only logs such a failure and continues without credentials, so that the API server would refuse
an anonymous user instead.
"""

from __future__ import annotations

import logging
import threading
from typing import Any, override

from kubernetes.config.config_exception import ConfigException
from kubernetes.config.kube_config import KUBE_CONFIG_DEFAULT_LOCATION, KubeConfigLoader, KubeConfigMerger

from disttrain.sdk.errors import NotAllowed


class _Loader(KubeConfigLoader):
    @override
    def _load_from_exec_plugin(self) -> Any:
        messages: list[str] = []
        thread = threading.get_ident()

        def keep_message(record: logging.LogRecord) -> bool:
            if record.thread == thread:
                messages.append(record.getMessage().removeprefix("exec: "))
            return record.thread != thread

        logging.root.addFilter(keep_message)
        try:
            is_loaded = super()._load_from_exec_plugin()  # type: ignore[no-untyped-call]
        finally:
            logging.root.removeFilter(keep_message)
        # A token is renewed some minutes before it expires, so the old one serves until the server refuses it.
        user: Any = self._user
        if is_loaded or "exec" not in user or hasattr(self, "token"):
            return is_loaded
        if any(key in user for key in ("client-certificate", "client-certificate-data", "username")):
            return is_loaded  # kubectl does not run the plugin of a user who has other credentials.
        raise NotAllowed(
            f"the login with {user['exec'].safe_get('command')} has failed: {' '.join(messages) or 'no credentials'}",
            status=401,
            hint="install that program if it is missing, and log in to your cloud or identity provider again",
        )


def load_kubeconfig(path: str | None, context: str | None, configuration: Any) -> None:
    """Set the server and the credentials of a context in a client's configuration.

    Raises:
        ConfigException: The kubeconfig is unusable.
        NotAllowed: Its login plugin has failed.
    """
    merger: Any = KubeConfigMerger(path or KUBE_CONFIG_DEFAULT_LOCATION)  # type: ignore[no-untyped-call]
    if merger.config is None:
        raise ConfigException("No configuration found.")
    loader = _Loader(merger.config, context, config_base_path=None, config_persister=merger.save_changes)  # type: ignore[no-untyped-call]
    loader.load_and_set(configuration)  # type: ignore[no-untyped-call]
