package kafka.utils

// The previous release's ShareConsumerTest calls this method, which the current release's class of this name has dropped.
object TestUtils {
  // Zwirn's nodes register no metrics in the JVM of the tests.
  def clearYammerMetrics(): Unit = ()
}
