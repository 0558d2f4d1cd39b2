"""The private names of torch are in `torch_compat`, and those of a framework are in the table of its integration."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

RUNTIME = Path(__file__).resolve().parents[3] / "trainer_image/disttrain_runtime"
PRIVATE = re.compile(r"\b_(?!disttrain|DISTTRAIN)[A-Za-z]\w*")
OTHER_NAMES = {
    "Python": "_abc_ _asdict _collections_abc _current_frames _exit _fields _getframe _initializing _io _replace "
    "_run_exitfuncs _run_module_as_main _run_module_code _shutdown _frozen_importlib _gcd_import _load_unlocked "
    "_is_gil_enabled _normal_accessor _ctypes _queue _socket _thread _csv _iglob _iterate_directories "
    "_rmtree_safe_fd _select_from _user_requested_quit _SimpleCData _type_ _length_ _fields_ _make _IOBase "
    "_lru_cache_wrapper _ssl _Environ _weakrefset",
    "accelerate": "_models _optimizers _original_forward _shared_state",
    "Lightning": "_AcceleratorConnector _Connector _atomic_save _average_model _data_source "
    "_defer_save_until_validation _early_exit _forward_cache _get_next_version _get_rank _hparams _iterator "
    "_last_checkpoint_saved _last_global_step_saved _latest_update_epoch _latest_update_step _run "
    "_broadcast_sigterm_tensor _accelerator_connector _max_batches",
    "multiprocessing": "_multiprocessing _pid _posixshmem _rebuild _resource_tracker _stop",
    "transformers": "_auto_class _checkpoint_conversion_mapping _commit_hash _eval_dataloaders _from_model_config "
    "_hf_peft_config_loaded _init_weights _initial_global_step _inner_training_loop _is_hf_initialized "
    "_keys_to_ignore_on_save _peft_config _pp_plan _tp_plan _weight_conversions _save _save_rng_state",
    "datasets and pandas": "_data _fingerprint _indices _mgr _starting_state_dict _state_dict _update_inplace",
    "DeepSpeed, h5py and Opacus": "_load_checkpoint _hl _current_grad_sample _generate_noise",
    "tensorboardX and Weights & Biases": "_closed _event_queue _worker _is_finished",
    "OmegaConf": "_get_root",
    "Keras and TRL": "_eval_epoch_iterator _last_loaded_step",
    "the runtime": "_can_communicate _save_script_checkpoint",
    "suffixes": "_CACHE _CACHE_DIR _CACHE_HOME _epoch _like _per_second _preparation_time _runtime _token",
}
"""What is not torch's, and is optional or cannot be reached from a trainer before it runs."""


def is_own_attribute(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "cls", "super()")


def list_names(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Attribute) and node.attr.startswith("_") and not is_own_attribute(node):
        yield node.attr
    elif isinstance(node, ast.Import | ast.ImportFrom) and (line := ast.unparse(node)).split()[1].startswith("torch"):
        yield line
    elif isinstance(node, ast.Constant) and isinstance(node.value, str) and re.fullmatch(r"[\w.]+", node.value):
        yield node.value


def find_private_names(source: str) -> set[str]:
    """Return the private names that a module uses and does not define."""
    nodes = list(ast.walk(ast.parse(source)))
    used = {name for node in nodes for text in list_names(node) for name in PRIVATE.findall(text)}
    return used - set(re.findall(r"(?:def |self\.)(\w+)", source))


@pytest.mark.parametrize("source", ["from torch._x import y", "import torch._x", "tensor._x", "getattr(tensor, '_x')"])
def test_private_name_is_found(source):
    assert find_private_names(source) == {"_x"}


def test_private_names_are_declared():
    others = set(" ".join(OTHER_NAMES.values()).split())
    found = {}
    for path in RUNTIME.rglob("*.py"):
        table = path.with_name("private_api.py")
        declared = others | (find_private_names(table.read_text()) if table.exists() else set())
        if path.parent.name != "torch_compat" and (names := find_private_names(path.read_text()) - declared):
            found[str(path.relative_to(RUNTIME))] = names
    assert not found, "Move torch's names to torch_compat, and add others to private_api.py or OTHER_NAMES"


def test_no_private_attribute_is_inherited_from_a_library():
    """A subclass can read one through `self`, although another version of the library may lack it."""
    used, defined = set(), set()
    for path in RUNTIME.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                    defined.add(name)
                case ast.Name(name, ast.Store()) | ast.Attribute(_, name, ast.Store()):
                    defined.add(name)
                case ast.Attribute(ast.Name("self"), name) if path.parent.name != "torch_compat":
                    used.update(PRIVATE.findall(name))
    assert not used - defined, "Read torch's attributes in torch_compat"
