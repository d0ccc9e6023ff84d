"""Drives a real Chromium for the console tests."""

import base64
import os
import re
import shutil

from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By

from lab import TARGET, run, wait_for

SCREENSHOTS = TARGET / "console"

# Returns the visible texts whose contrast is below 4.5 (WCAG 2.1, 1.4.3).
FIND_FAINT_TEXTS = r"""
const luminance = (colour) => {
  const [r, g, b] = colour.match(/[\d.]+/g).map((c) => ((c / 255 + 0.055) / 1.055) ** 2.4);
  return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
};
const background = (node) => {
  const colour = getComputedStyle(node).backgroundColor;
  return colour === "rgba(0, 0, 0, 0)" ? background(node.parentElement) : colour;
};
return [...document.querySelectorAll("body *")].filter((node) => {
  const hasText = node.value || [...node.childNodes].some((child) => child.data?.trim());
  const ratio = luminance(getComputedStyle(node).color) / luminance(background(node));
  return hasText && node.checkVisibility() && Math.max(ratio, 1 / ratio) < 4.5;
}).map((node) => node.outerHTML);
"""

# Returns the words of ordinary length that are split across lines.
FIND_BROKEN_WORDS = r"""
const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
const [range, broken] = [new Range(), []];
while (texts.nextNode()) {
  for (const { 0: word, index } of texts.currentNode.data.matchAll(/\b[a-z]{2,12}\b/gi)) {
    range.setStart(texts.currentNode, index);
    range.setEnd(texts.currentNode, index + word.length);
    if (new Set([...range.getClientRects()].map((it) => it.top)).size > 1) broken.push(word);
  }
}
return broken;
"""


class Browser(webdriver.Chrome):
    """Keeps its files in `home`. `certificate` is a PKCS #12 file and its password."""

    def __init__(self, home, certificate=None):
        store = home / ".pki/nssdb"
        store.mkdir(parents=True)
        options = webdriver.ChromeOptions()
        options.accept_insecure_certs = True
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        for flag in ("headless=new", "no-sandbox", "no-proxy-server", "disable-gpu",
                     "disable-dev-shm-usage", "hide-scrollbars", f"user-data-dir={home}/profile"):
            options.add_argument(f"--{flag}")
        if certificate:
            file, password = certificate
            run("certutil", "-N", "-d", f"sql:{store}", "--empty-password")
            run("pk12util", "-i", file, "-d", f"sql:{store}", "-W", password)
            # Answers the dialog in which a person would choose the certificate.
            setting = "profile.content_settings.exceptions.auto_select_certificate"
            any_site = {"https://*,*": {"setting": {"filters": [{}]}}}
            options.add_experimental_option("prefs", {setting: any_site})
        service = Service(shutil.which("chromedriver"), env={**os.environ, "HOME": str(home)})
        super().__init__(service=service, options=options)

    def replace_tab(self, keep_session=False):
        """Replaces the current tab with a new one, which has no session unless it is kept."""
        if not keep_session and self.current_url.startswith("https:"):
            self.execute_script("localStorage.clear()")
        old = self.current_window_handle
        self.switch_to.new_window("tab")
        self.execute_cdp_cmd("Target.closeTarget", {"targetId": old})
        self.emulate()

    def emulate(self, width=1280, scheme="light", height=1000):
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        feature = {"name": "prefers-color-scheme", "value": scheme}
        self.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [feature]})

    def texts(self, selector):
        """Returns the text of each visible element that matches."""
        return self.execute_script(
            """return [...document.querySelectorAll(arguments[0])]
                 .filter((node) => node.checkVisibility())
                 .map((node) => node.innerText ?? node.textContent)""", selector)

    def expect(self, selector, pattern):
        """Waits until the visible text of the matching elements has `pattern` in it."""
        def search():
            text = "\n".join(self.texts(selector))
            assert re.search(pattern, text), repr(text)
            return re.search(pattern, text)
        return wait_for(f"{pattern!r} in {selector}", search, ignoring=[AssertionError])

    def expect_none(self, selector):
        wait_for(f"{selector} to vanish", lambda: not self.texts(selector))

    def find(self, selector):
        return self.find_element(By.CSS_SELECTOR, selector)

    def click(self, within, label):
        """Clicks a button or link as soon as it is enabled."""
        def attempt():
            path = f".//*[self::button or self::a][.='{label}'][not(@disabled)]"
            self.find(within).find_element(By.XPATH, path).click()
            return True
        wait_for(f"{label} in {within}", attempt, ignoring=[WebDriverException])

    def press(self, *keys):
        webdriver.ActionChains(self).send_keys(*keys).perform()

    def tab_to(self, label):
        for _ in range(30):
            self.press(webdriver.Keys.TAB)
            if self.switch_to.active_element.accessible_name == label:
                return
        raise AssertionError(f"the Tab key does not reach {label}")

    def faint_texts(self):
        return self.execute_script(FIND_FAINT_TEXTS)

    def broken_words(self):
        return self.execute_script(FIND_BROKEN_WORDS)

    def script_errors(self):
        """Returns the exceptions and security policy violations since the last call."""
        log = self.get_log("browser")
        return [e["message"] for e in log if e["level"] == "SEVERE" and e["source"] != "network"]

    def photograph(self, name):
        size = self.execute_cdp_cmd("Page.getLayoutMetrics", {})["cssContentSize"]
        whole = {"clip": {**size, "scale": 1}, "captureBeyondViewport": True}
        picture = self.execute_cdp_cmd("Page.captureScreenshot", whole)["data"]
        SCREENSHOTS.mkdir(parents=True, exist_ok=True)
        (SCREENSHOTS / f"{name}.png").write_bytes(base64.b64decode(picture))
