"""Sorts a torch module's tensors into shared, private and frozen ones.

    shared    trained parameters and running statistics: the vector that nodes exchange
    private   those that `shared(name)` excludes, and other buffers: saved, never sent
    frozen    parameters without gradient: never sent, compared by a hash, saved if they change

Running statistics are measurements: momentum does not move them, and a variance travels as its
square root, so that no codec, delay or peer can make it negative.

Private heads: Arivazhagan et al., arXiv:1912.00818. Private norms: Li et al., arXiv:2102.07623.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from itertools import accumulate, islice
from typing import cast

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from p2pfl.core.parameters import CHUNK, SQRT, Entry, Layout, Vector, is_finite
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.parameters.halves import Halves
from p2pfl.core.parameters.settings import Setting, Settings
from p2pfl.errors import StateError, TaskError
from p2pfl.learning.data.loader import as_tensor
from p2pfl.learning.outputs import saved_settings, settings_entry
from p2pfl.learning.pytorch.adapters import may_merge, unmerged
from p2pfl.learning.pytorch.arrays import (
    as_array,
    bytes_of,
    is_dense,
    is_quantized,
    overwrite,
    to_arrays,
)
from p2pfl.learning.pytorch.checksums import checksums
from p2pfl.learning.pytorch.device_arrays import DeviceArrays
from p2pfl.learning.pytorch.device_copy import differences
from p2pfl.learning.pytorch.distributed import check_single_process
from p2pfl.learning.pytorch.frozen import FrozenWatch
from p2pfl.learning.pytorch.local import TABLES, LocalTensors
from p2pfl.learning.pytorch.norms import STATISTICS, can_be_held, hold_in_eval_mode
from p2pfl.learning.pytorch.outputs import module_outputs
from p2pfl.learning.pytorch.placement import Placement
from p2pfl.learning.pytorch.settings import ModuleSettings, buffer_settings
from p2pfl.learning.pytorch.shared_norms import SharedNorms
from p2pfl.learning.pytorch.tensors import NamedTensors, abbreviated
from p2pfl.learning.user_code import check_shared
from p2pfl.ports import State
from p2pfl.support.pages import page_out

FROZEN_BYTES_MAX = 512 << 20
"""A larger frozen base is not copied to the state directory, and so not into exported files."""


class ModuleWeights:
    """Reads and writes the tensors of a module, on any device and in any floating type.

    A vector of the shared values is an array of the host, or a tensor of `placement.on_device`.

    Args:
        module: the model; wrappers such as `torch.compile` do not change its names.
        shared: whether the parameter or buffer of this name is shared; None shares all.
        facts: what must be equal on all nodes, see `Layout`. Classes may differ if the last layer
            is private, and columns if the first one is.
        buffers: which are shared: "statistics" of norm layers, all floating ones ("average"), or
            none ("local").
        keeps_modes: layers in eval mode will stay in it, so their statistics are frozen. If not,
            frozen norm layers are held in eval mode between `hold` and `release`.

    Attributes:
        layout: of the shared parameters, followed by the shared buffers.
        placement: where gossip computes.
        summary: what is shared, private and frozen, in words.
        has_private: whether the model's outputs depend on more than shared and frozen values.

    Raises:
        TaskError: nothing is shared, or a trained parameter has no real values.
        ConfigError: other processes train the module too.
    """

    def __init__(
        self,
        module: nn.Module,
        shared: Callable[[str], bool] | None = None,
        facts: Mapping[str, str] | None = None,
        buffers: str = "statistics",
        *,
        keeps_modes: bool = True,
    ) -> None:
        check_parameters(module)
        while isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
            module = module.module
        self._module = module
        self._tensors = NamedTensors(module)
        self._adapters = list(filter(may_merge, module.modules()))
        groups: dict[str, list[str]] = {"trained": [], "measured": [], "private": [], "frozen": []}
        for name, (layer, attribute) in self._tensors.places.items():
            group = _group(layer, attribute, buffers, keeps_modes)
            is_private = group != "frozen" and shared is not None and not shared(name)
            groups["private" if is_private else group].append(name)
        self._trained, self._measured, self._private, self._frozen = groups.values()
        if not self._trained:
            raise TaskError("shared() is False for every trained parameter; nothing would travel")
        check_shared(shared, self._tensors.places)
        self._tensors.pin(self._trained)
        entries = [Entry(name, tuple(self[name].shape)) for name in self._trained]
        entries += [
            Entry(name + SQRT * name.endswith("running_var"), tuple(self[name].shape))
            for name in self._measured
        ]
        self.layout = Layout(tuple(entries), self._facts(facts or {}))
        starts = accumulate((entry.size for entry in entries), initial=0)
        self._padding = [
            (name, row, slice(at := start + row * table.embedding_dim, at + table.embedding_dim))
            for name, start in zip(self._trained, starts, strict=False)
            if isinstance(table := self._tensors.places[name][0], TABLES)
            and self[name] is table.weight
            and (row := table.padding_idx) is not None
            and not self[name][row].any()
        ]
        self.placement = Placement(self.parameters)
        self.norm_layers = SharedNorms.among([self._tensors.places[n] for n in self._measured])
        travelling = {*self._trained, *self._measured}
        self._local = LocalTensors(self._tensors, self._private, self._frozen, travelling)
        held = [] if keeps_modes else self._statistics_to_hold(shared)
        self._held = list(dict.fromkeys(self._tensors.places[name][0] for name in held))
        self._as_shown: dict[str, list[int]] | None = None
        self._frozen_later: list[str] = []
        self._hooks: dict[nn.Module, ExitStack] | None = None
        self.has_private_head = self._has_private_matrix(-1)
        self._settings = ModuleSettings(
            module,
            lambda name: name not in travelling and (shared is None or shared(name)),
            self._held,
            has_shared_head=not self.has_private_head,
        )
        private = [n for n in self._private if n not in held and "num_batches_tracked" not in n]
        self.has_private = bool(private)
        self._local_by_default = [name for name in private if shared is None or shared(name)]
        self.summary = self._summary(private, held)

    def __getitem__(self, name: str) -> Tensor:
        return self._tensors[name]

    @property
    def settings(self) -> Settings:
        """What gives the weights their meaning besides the layout; any thread may read it."""
        return self._settings.current

    def compare_outputs(self, try_batch: Callable[[], object] | None = None) -> None:
        """Add what the module computes to `settings`, if `module_outputs` can tell."""
        if self._has_private_matrix(0):
            return  # the inputs are each site's own
        parameters = {n: self[n] for n in self._tensors.places if isinstance(self[n], nn.Parameter)}
        common = {n: parameters[n] for n in (*self._trained, *self._frozen) if n in parameters}
        private = [one for name, one in parameters.items() if name not in common and one.ndim > 1]
        if outputs := module_outputs(self._module, common, private, try_batch):
            self._settings.add_outputs(outputs)

    def local_buffers(self) -> tuple[Setting, ...]:
        """Describe the buffers that are saved and not sent, unless `shared` has asked for that."""
        names = filter(self._tensors.has, self._local_by_default)
        return buffer_settings({name: self._tensors.places[name] for name in names})

    def after_training(self) -> None:
        """Call after each cycle, so that tensors which training changes are no `settings`."""
        self._settings.after_training()

    def hold(self) -> None:
        """Keep the statistics of frozen norm layers as they are, whatever mode the loop sets."""
        if self._hooks is None:
            self._hooks = {layer: hold_in_eval_mode(layer) for layer in self._held}
            self._release_moving_layers()

    def release(self) -> None:
        """Leave the modes to the loop again."""
        for hooks in (self._hooks or {}).values():
            hooks.close()

    def _release_moving_layers(self) -> None:
        """A layer whose weights change without gradients, as a mean teacher's do, is not frozen."""
        if self._hooks:
            moving = {self._tensors.places[name][0] for name in self._local.thawed}
            for layer in moving & self._hooks.keys():
                self._hooks[layer].close()

    # --- shared values --------------------------------------------------------------------------

    @torch.no_grad()
    def read(self, out: Array | None = None) -> Vector:
        """Copy the shared values into `out` or a new vector, (d,) float32."""
        if out is None:
            out = np.empty(self.layout.size, np.float32)
        with self._beside(out):
            for name, view in self._each(out):
                view.copy_(self._fitting(name, view.numel()))
                if name.endswith(SQRT):
                    view.sqrt_()
        return out

    def _fitting(self, name: str, size: int) -> Tensor:
        """Return the tensor of a layout's entry, or raise a `TaskError` if it has outgrown that."""
        tensor = self[name.removesuffix(SQRT)]
        if tensor.numel() > size and name in self._measured:
            raise TaskError(
                f"the buffer '{name}' has grown to {tuple(tensor.shape)}, so it cannot be "
                "averaged; exclude it with shared(name), or run a batch in model()"
            )
        return tensor

    def _beside(self, vector: Array) -> AbstractContextManager[None]:
        """Give a block for work on both the module and this vector."""
        if not isinstance(vector, Tensor):
            return nullcontext()
        return cast(DeviceArrays, self.placement.on_device).between_steps()

    def finite_parts(self, arrays: Arrays, *, must_copy: bool = False) -> list[Array] | None:
        """Return what `read` gives, as consecutive parts on these arrays; None unless finite.

        Args:
            must_copy: the module may change while they are in use.
        """
        if not isinstance(arrays, DeviceArrays):
            views = [self.read()] if must_copy else list(self.flat_views())
            return views if all(map(is_finite, views)) else None
        with arrays.between_steps():
            parts = [self._flat(entry, arrays.device) for entry in self.layout.entries]
            if must_copy:
                parts = [torch.cat(parts)]
            return parts if torch.stack(torch._foreach_norm(parts)).isfinite().all() else None

    def _flat(self, entry: Entry, device: torch.device) -> Tensor:
        tensor = self._fitting(entry.name, entry.size).detach()
        tensor = tensor.to(device, torch.float32).reshape(-1)
        return tensor.sqrt() if entry.name.endswith(SQRT) else tensor

    @torch.no_grad()
    def write(self, vector: Array, *, read_back: bool = False) -> None:
        """Set the shared values from (d,) float32; `read_back` rounds it to what the module has."""
        with self.writing(), self._beside(vector):
            for name, view in self._each(vector):
                tensor = self[name.removesuffix(SQRT)]
                stored = _stored(name, view, tensor.dtype)
                overwrite(tensor, stored)
                if read_back and tensor.dtype != view.dtype and not name.endswith(SQRT):
                    view.copy_(stored)

    @torch.no_grad()
    def edits(self, written: Array) -> dict[str, Tensor]:
        """The shared parameters that have moved since `write`, each with its move."""
        views = islice(self._each(written), len(self._trained))
        moves = ((name, self[name] - view.to(self[name])) for name, view in views)
        return {name: move for name, move in moves if move.any()}

    def differs_from(self, written: Vector) -> bool:
        """Whether there are such `edits`; only checksums cross an accelerator's bus."""
        parameters = self.parameters()
        if parameters[0].is_cpu:
            return bool(self.edits(written))
        return any(differences(parameters, written))

    @torch.no_grad()
    def redo(self, edits: Mapping[str, Tensor]) -> None:
        """Add `edits` to the shared parameters."""
        with self.writing():
            for name, move in edits.items():
                self[name].add_(move.to(self[name]))

    def load(self, vector: Array, *, in_place: bool = False) -> Vector:
        """As `write` and then `read`, but nothing is copied back from the device."""
        held: Vector = vector if in_place else vector.copy()
        self.write(held, read_back=True)
        with self._beside(held):
            for name, view in self._views(held).items():
                if name.endswith(SQRT):
                    view.copy_(_stored(name, view, self[name.removesuffix(SQRT)].dtype)).sqrt_()
        return held

    @contextmanager
    def undoing(self) -> Iterator[None]:
        """Put the shared and the private values back after the block."""
        shared, local = self.read(), self._local.state()
        try:
            yield
        finally:
            self.write(shared)
            self._local.restore(local)

    @contextmanager
    def using_private(self, state: State) -> Iterator[None]:
        """Give the model the private values of a `state` for the length of the block.

        Raises:
            TaskError: they do not fit it.
        """
        with self.writing():
            own = self._local.state()
        try:
            with self.writing():
                self._local.restore(state)
            yield
        except StateError as error:
            raise TaskError(f"an earlier model cannot be scored, since {error}") from None
        finally:
            with self.writing():
                self._local.restore(own)

    def on_shown(self) -> None:
        """Take note of the values that do not train, once another model stands in for the own."""
        self._frozen_later = [name for name in self._trained if not self[name].requires_grad]
        with unmerged(self._adapters):
            self._as_shown = self._side_checksums()

    @contextmanager
    def keeping_writes(self) -> Iterator[None]:
        """A block that puts the own model back, but not what was written since `on_shown`.

        That holds for all but the shared parameters that still train. A script may update a frozen
        teacher there.
        """
        shown, self._as_shown, written = self._as_shown, None, {}
        if shown is not None:
            with unmerged(self._adapters):
                self._local.follow_changes(is_thorough=True)
                now = self._side_checksums()
                written = {n: self[n].detach().clone() for n in now if now[n] != shown.get(n)}
        yield
        if written:
            with self.writing():
                for name, value in written.items():
                    self._tensors.assign(name, value)

    def _side_checksums(self) -> dict[str, list[int]]:
        names = filter(
            self._tensors.has, (*self._measured, *self._local.names, *self._frozen_later)
        )
        return {name: checksums(bytes_of(self[name])) for name in names}

    def descent(self, direction: Array | Halves) -> Callable[[float], None]:
        """Return a function that subtracts rate x `direction`, (d,), from the shared parameters."""
        if isinstance(direction, Halves):
            halves = torch.from_numpy(direction.bits.view(np.int16)).view(torch.bfloat16)
            parameters, parts = [], []
            for at, slab in self._slabs():  # the CPU widens each part for a moment, as it adds it
                part = halves[at].view(slab.shape)
                parameters.append(slab)
                parts.append(part if slab.is_cpu else part.to(slab.device).float())
        else:
            views = self._views(direction)
            parameters = [self[name].detach() for name in self._trained]
            parts = [views[name].to(self[name].device) for name in self._trained]

        def descend(rate: float) -> None:
            with self.writing():
                torch._foreach_add_(parameters, parts, alpha=-rate)

        return descend

    def move(
        self,
        change: Callable[[slice], Array],
        where: Callable[[slice], bool],
        arrays: Arrays = HOST,
    ) -> None:
        """Add to the shared parameters what `change` returns for some slices of their values."""
        with self.writing():
            if isinstance(arrays, DeviceArrays):
                with arrays.between_steps():
                    self._move_in_batches(change, where, arrays.batch)
                return
            for at, slab in self._slabs():
                if where(at):
                    slab.add_(torch.from_numpy(change(at)).view(slab.shape).to(slab.device))

    def _move_in_batches(
        self, change: Callable[[slice], Array], where: Callable[[slice], bool], batch: int
    ) -> None:
        parameters, entries = self.parameters(), self.layout.entries
        first = start = stop = 0
        for number in range(1, len(parameters) + 1):
            stop += entries[number - 1].size
            if stop - start >= batch or number == len(parameters):
                if where(at := slice(start, stop)):
                    moves = _shaped(change(at), entries[first:number])
                    torch._foreach_add_(parameters[first:number], moves)
                first, start = number, stop

    def _slabs(self) -> Iterator[tuple[slice, Tensor]]:
        """The shared parameters with their places; on the CPU, in views of about a chunk."""
        start = 0
        for parameter in self.parameters():
            slabs: Sequence[Tensor] = [parameter.detach()]
            if parameter.is_cpu and parameter.numel() > CHUNK:
                slabs = slabs[0].chunk(-(-parameter.numel() // CHUNK))
            for slab in slabs:
                yield slice(start, start + slab.numel()), slab
                start += slab.numel()

    @property
    def is_exact(self) -> bool:
        """Whether the shared parameters are float32; a smaller type would round small moves."""
        return all(parameter.dtype == torch.float32 for parameter in self.parameters())

    @property
    def is_viewable(self) -> bool:
        """Whether they are also on the CPU, so that `flat_views` need not copy them."""
        return self.is_exact and all(parameter.is_cpu for parameter in self.parameters())

    def digest(self) -> bytes:
        """The `model_digest` of what `read` gives, without a copy of the model."""
        digest = blake3(self.layout.digest.encode())
        for view in self.flat_views():
            digest.update(view.view(np.uint8).data)
        return digest.digest()

    def flat_views(self) -> Iterator[Vector]:
        """What `read` gives, entry by entry; in the module's own memory where that can be."""
        for entry in self.layout.entries:
            yield as_array(self._flat(entry, torch.device("cpu")))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Give a block in which the module's tensors may be changed directly."""
        try:
            with unmerged(self._adapters):
                yield
        finally:
            # an autocast around this call would go on with its casts of the earlier weights
            torch.clear_autocast_cache()

    @property
    def is_flat(self) -> bool:
        """Whether the shared parameters are viewable, and lie in the layout's order."""
        return all(
            one.is_cpu and one.dtype == torch.float32 and one.is_contiguous()
            for one in self.parameters()
        )

    def parameters(self) -> list[Tensor]:
        """The shared parameters, in the layout's order."""
        return [self[name] for name in self._trained]

    def zero_padding(self) -> list[slice]:
        """The places of embeddings' rows of padding that began as zeros, and have had no gradient.

        Call it after steps. Such a row does train if its table is also the model's last layer.
        """
        self._padding = [
            (name, row, at)
            for name, row, at in self._padding
            if (gradient := self[name].grad) is None or not gradient[row].to_dense().any()
        ]
        return [at for *_, at in self._padding]

    def parameter_ids(self) -> set[int]:
        """The ids of all the module's parameters, shared or not."""
        return set(map(id, self._module.parameters()))

    def wait(self) -> None:
        """Wait for the work that is queued on an accelerator."""
        self[self._trained[0]].detach().reshape(-1)[:1].cpu()

    def _each(self, vector: Array) -> Iterator[tuple[str, Tensor]]:
        """The items of `_views`; a vector in a file is never in memory as a whole."""
        may_be_in_file = isinstance(vector, np.ndarray) and vector.size > CHUNK
        for item in self._views(vector).items():
            yield item
            if may_be_in_file:
                page_out(vector)

    def _views(self, vector: Array) -> dict[str, Tensor]:
        entries = self.layout.entries
        views = _shaped(vector if isinstance(vector, Tensor) else as_tensor(vector), entries)
        return {entry.name: view for entry, view in zip(entries, views, strict=True)}

    # --- private and frozen values --------------------------------------------------------------

    @property
    def has_unchecked(self) -> bool:
        """Whether only a thorough `state` is sure to have all frozen tensors that changed."""
        return self._local.watch.is_partial

    def state(self, *, is_thorough: bool = False) -> State:
        """A copy of all values that change but do not travel, and the settings.

        Args:
            is_thorough: look for changes in all frozen values, not only in a bounded share.
        """
        with unmerged(self._adapters):
            state = self._local.state(is_thorough=is_thorough)
        self._release_moving_layers()
        return {**state, **settings_entry(self.settings)}

    def check_layers(self, *, is_alone: bool = False) -> None:
        """Check what the latest `state` has found.

        Raises:
            TaskError: a layer was added or replaced, or a shared parameter is gone.
        """
        if self._tensors.fault:
            raise TaskError(self._tensors.fault)
        if self._tensors.unshared and not is_alone:
            raise TaskError(self._tensors.unshared)

    def restore(self, state: State) -> None:
        """Set the values of a `state`.

        Raises:
            StateError: it was trained with other labels, options or local layers.
        """
        saved = saved_settings(state)
        self._settings.check(saved)
        with self.writing():
            self._local.restore(state)
        self._settings.resume(saved)

    def frozen(self) -> State:
        """The frozen values; none if they exceed `FROZEN_BYTES_MAX` in float32."""
        if 4 * self._size(self._frozen) > FROZEN_BYTES_MAX:
            return {}
        return {k: a for name in self._frozen for k, a in to_arrays(name, self[name]).items()}

    def accept_frozen(self) -> None:
        """Take the frozen values as they are now, after a conversion, for the unchanged ones."""
        self._local.watch = FrozenWatch(self.__getitem__, self._frozen)

    def _statistics_to_hold(self, shared: Callable[[str], bool] | None) -> list[str]:
        """The statistics of frozen norm layers, unless `shared` singles them out as private.

        They are not part of the frozen base's hash, which has to stay that of release 0.2.
        """
        places = self._tensors.places
        names = [n for n in self._private if n.endswith(STATISTICS) and can_be_held(places[n][0])]
        if shared is None or not names:
            return names
        backbone = [name for name in self._frozen if self[name].ndim > 1]
        if backbone and not any(map(shared, backbone)):  # it only lists what is trained
            return names
        return [name for name in names if shared(name)]

    def _has_private_matrix(self, at: int) -> bool:
        """Whether the first (0) or the last (-1) trained matrix is private."""
        names = [n for n in self._tensors.places if self[n].requires_grad and self[n].ndim > 1]
        return bool(names) and names[at] in self._private

    def _facts(self, given: Mapping[str, str]) -> dict[str, str]:
        facts = dict(given)
        for fact, at in (("columns", 0), ("classes", -1)):
            if self._has_private_matrix(at):
                facts.pop(fact, None)
        if self._frozen:
            digest = blake3()
            for name in self._frozen:
                tensor = self[name].detach().cpu()
                digest.update(f"{name} {tuple(tensor.shape)}".encode())
                digest.update(bytes_of(tensor).numpy().data)
            dtype = str(self[self._frozen[0]].dtype).removeprefix("torch.")
            size = self._size(self._frozen)
            facts["frozen base"] = f"{size:,} {dtype} values with hash {digest.hexdigest(8)}"
        return facts

    def _size(self, names: Collection[str]) -> int:
        return sum(self[name].numel() for name in names)

    def _summary(self, private: Collection[str], held: Collection[str]) -> str:
        total = self.layout.size + self._size([*private, *held, *self._frozen])
        text = f"{self.layout.size:,} of {total:,} values travel"
        if self._measured:
            text += f", {self._size(self._measured):,} of them statistics"
        if private:
            text += f"; local: {abbreviated(private, [*self._trained, *self._measured])}"
        if self._frozen:
            text += f"; frozen: {self.layout.facts['frozen base']}"
        if held:
            names = abbreviated(held, [*self._trained, *self._measured, *private])
            text += f"; frozen norm layers stay in eval mode: {names}"
        return text


def check_parameters(module: nn.Module) -> None:
    """Check that a module has something to train and to average.

    Raises:
        TaskError: it has not.
        ConfigError: see `check_single_process`; a shard would else pass for a quantized tensor.
    """
    check_single_process(module)
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad}
    if not trained:
        raise TaskError(f"model() gives {type(module).__name__} with no parameter to train")
    for name, parameter in trained.items():
        if is_lazy(parameter):
            raise TaskError(f"model(): the shape of '{name}' is not known yet; run a batch first")
        if not parameter.is_floating_point():
            raise TaskError(f"model(): '{name}' has dtype {parameter.dtype}, expected floating")
        if is_quantized(parameter):
            raise TaskError(
                f"model(): '{name}' is trained and quantized; freeze it, and train adapters"
            )
        if not is_dense(parameter):
            raise TaskError(f"model(): '{name}' is trained and sparse; make its values a parameter")


def _shaped(flat: Tensor, entries: Sequence[Entry]) -> list[Tensor]:
    """Return a view of each entry's values, which follow one another."""
    parts = flat.split_with_sizes([entry.size for entry in entries])
    return [part.view(entry.shape) for entry, part in zip(entries, parts, strict=True)]


def _stored(name: str, values: Tensor, dtype: torch.dtype) -> Tensor:
    """The values of a layout's entry, as the module's tensor of this type holds them."""
    values = values.square() if name.endswith(SQRT) else values
    return values if values.dtype == dtype else values.to(dtype)


def _group(layer: nn.Module, attribute: str, buffers: str, keeps_modes: bool) -> str:
    """The group of a tensor, before `shared` is asked."""
    tensor, parameters = getattr(layer, attribute), dict(layer.named_parameters(recurse=False))
    if attribute in parameters:
        return "trained" if tensor.requires_grad else "frozen"
    if attribute not in STATISTICS:
        can_be_averaged = tensor.is_floating_point() and is_dense(tensor)
        return "measured" if buffers == "average" and can_be_averaged else "private"
    if "FrozenBatchNorm" in type(layer).__name__:  # of torchvision, timm and transformers
        return "frozen"
    if keeps_modes and not layer.training:
        return "frozen"
    if not keeps_modes and parameters and not any(p.requires_grad for p in parameters.values()):
        return "private"  # a loop may or may not keep a frozen layer in eval mode
    return "private" if buffers == "local" else "measured"
