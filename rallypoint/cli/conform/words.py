"""The words of ``rallypoint conform`` in English and Chinese, for its table and its record."""

from __future__ import annotations

from rallypoint.cli.conform.child import OURS
from rallypoint.cli.conform.run import Difference
from rallypoint.cli.conform.tests import API, ENVIRONMENT, REASONS, TEST_BUG
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED

LANGUAGES = ("en", "zh")

_TERMS_ZH = {
    HOLDS: "成立",
    VIOLATED: "不成立",
    NOT_CHECKED: "未检查",
    HARNESS_FAILED: "检查工具故障",
    API: "API 问题",
    TEST_BUG: "用例自身缺陷",
    ENVIRONMENT: "环境问题",
    "ok": "通过",
    "failed": "失败",
    "error": "错误",
    "skipped": "跳过",
    "not run": "未执行",
    "passed": "通过",
    "passed with the patch": "打补丁后通过（原用例失败）",
    "missing": "缺失",
}
_ITEMS_ZH = {
    "date": "日期",
    "CANN and NPUs": "CANN 与 NPU",
    "OS": "操作系统",
    "server": "服务器型号",
    "NPU driver": "NPU 驱动",
    "system": "架构与 CPU",
}
_REASONS_ZH = (
    "缺少用例所需的 Python 包",
    "没有客户端：缺少 python-etcd",
    "客户端不合适：装的是另一个 etcd 模块，或 urllib3 2.6.0",
    "缺少可执行文件：PATH 与 TORCHELASTIC_ETCD_BINARY_PATH 中都没有 etcd",
    "没有 v2 API：服务端未提供",
    "端口：无法绑定",
    "没有空间或权限来创建文件和进程",
    "用例文件属于另一版本的 torch：它导入的内部名称在此处不存在",
    "用例文件不适用于此版本的 Python",
    "用例文件在执行用例之前自行退出，PyTorch 的用例在设置了 CIRCLECI 时即如此",
    "构造 EtcdRendezvousHandler 时没有传入 local_addr，而该参数没有默认值（2.6.0 至 2.10.0 的用例文件；2.11.0 已修正）",
    "用例把 mock 用作另一个 mock 的 spec，Python 3.11 不接受",
    "用例替换的是 datetime.utcnow，而代码调用的是 datetime.now(timezone.utc)",
    "用例把 keep_alive_interval 写成 timedelta，而该选项应为秒数",
    "缺陷 R74：该版本的 torch 隐藏了真正的错误",
)
_TRANSLATED = dict(zip((text for _, text, _ in REASONS), _REASONS_ZH, strict=True))


class Words:
    """The words of one language."""

    def __init__(self, language: str) -> None:
        self.language = language

    def __call__(self, english: str, chinese: str) -> str:
        return chinese if self.language == "zh" else english

    def __getitem__(self, term: str) -> str:
        """Translate a verdict, an outcome, or a kind of reason."""
        return self(term, _TERMS_ZH[term])

    def item(self, name: str) -> str:
        """Translate the name of a row in the table of the environment."""
        return self(name, _ITEMS_ZH.get(name, name))

    def reason(self, text: str) -> str:
        """Translate a known reason. The message of an exception stays as it is."""
        known = next((one for one in _TRANSLATED if text.startswith(one)), None) if self.language == "zh" else None
        return _TRANSLATED[known] + text[len(known) :] if known else text

    def difference(self, one: Difference) -> str:
        test, side, now, before = one.test, self._side(one.side), self[one.outcome], self[one.before]
        if one.by_npu:
            english = f"{test}, {side}: {now} with torch_npu, {before} without"
            return self(english, f"{test}，{side}：加载 torch_npu 时{now}，不加载时{before}")
        english = f"{test}: {now} on rallypoint's modules, {before} on PyTorch's"
        return self(english, f"{test}：在 rallypoint 的模块上{now}，在 PyTorch 的模块上{before}")

    def column(self, side: str, with_npu: bool) -> str:
        loaded = self(", with", "，加载") if with_npu else self(", without", "，不加载")
        return f"{self._side(side)}{loaded} torch_npu"

    def _side(self, side: str) -> str:
        return ("rallypoint" if side == OURS else "PyTorch") + self("'s modules", " 的模块")
