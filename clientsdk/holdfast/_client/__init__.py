"""Lock objects: the steps that tasks and threads share, and the shell for asyncio. Import them from ``holdfast``."""
